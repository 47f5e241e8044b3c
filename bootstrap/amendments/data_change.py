"""Adds prepared datasets to a run's data plan (protocol/run/data_plan.py), and changes their weights."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from bootstrap.amendments.length_change import Reached
from node.data.data_blobs import current_plan
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.run.amendments import MAX_DATA_NOTES, DataChange, DataNote
from protocol.run.control import Control
from protocol.run.data_plan import MAX_MIXTURES, DataPlan, Dataset, Mixture
from protocol.run.ledger import used_by_both
from protocol.run.manifest import MAX_SOURCES, Manifest
from protocol.run.records import LedgerState
from protocol.run.work_units import WorkUnits
from protocol.wire.messages import encode_message

MIN_UNIT_FILL = 0.5
"""A dataset that is smaller than a work unit counts as a whole one. With a high weight, that would cut the run short."""
_WEIGHT_SCALE = 1 << 30
_TOO_MANY = (
    "this run has reached its limit of datasets, shards or changes; export its model, and start a new run from it"
)


class NewData(NamedTuple):
    """Datasets whose blobs are in the run's store, and the weights in tokens that were given for new or old ones."""

    datasets: Sequence[Dataset]
    weights: Mapping[str, float]


def with_data(control: Control, new: NewData, *, manifest: Manifest, reached: Reached, store: BlobStore) -> Control:
    """Store the changed plan, and return the record that names it.

    Raises:
        UserError: the weights cannot be used, the data is in the run already, or the plan is too large.
    """
    plan = current_plan(manifest, control, store)
    check_mixture(plan, [dataset.name for dataset in new.datasets], new.weights)
    for dataset in new.datasets:
        if any(dataset.name == old.name or dataset.parts == old.parts for old in plan.datasets):
            raise UserError(f"{dataset.name} is in the run already; name other data")
    units = WorkUnits.of_run(manifest)
    datasets = [*plan.datasets, *new.datasets]
    if new.weights:
        weights = _unit_weights(datasets, _fill_in_weights(new.weights, token_fractions(plan, units)), units)
    else:
        dropped = {dataset.name for dataset, weight in zip(plan.datasets, plan.weights, strict=True) if not weight}
        weights = [0 if dataset.name in dropped else dataset.num_units(units) for dataset in datasets]
    mixture = Mixture(since=reached.ledger, weights=weights, completes_epoch=not new.weights)
    changed = DataPlan(datasets=datasets, mixtures=[*plan.mixtures, mixture])
    note = DataNote(from_round=reached.round, added_tokens=sum(dataset.num_tokens for dataset in new.datasets))
    control = control.model_copy(update={"data_notes": [*control.data_notes, note][-MAX_DATA_NOTES:]})
    return with_plan(control, changed, manifest=manifest, store=store)


def check_mixture(plan: DataPlan, added: Sequence[str], weights: Mapping[str, float]) -> None:
    """The checks of `with_data` that need only the names of the new datasets."""
    if len(plan.datasets) + len(added) > MAX_SOURCES or len(plan.mixtures) >= MAX_MIXTURES:
        raise UserError(_TOO_MANY)
    active = [dataset.name for dataset, weight in zip(plan.datasets, plan.weights, strict=True) if weight]
    has_weights = len(active) > 1 and not plan.mixtures[-1].completes_epoch
    if (weights or has_weights) and (name := next((name for name in added if name not in weights), "")):
        raise UserError(f"{name} has no weight, but other data has one; append its fraction of the tokens, like :0.3")
    unnamed = [name for name in active if name not in weights]
    if unnamed and sum(weights.values()) >= 1.0:
        raise UserError(
            f"these weights leave nothing for {unnamed[0]}; keep their sum below 1, or add --data {unnamed[0]}:WEIGHT, "
            "where 0 drops it"
        )
    if not unnamed and not any(weights.values()):
        raise UserError("all weights are 0; give some data a higher one")


def with_plan(control: Control, plan: DataPlan, *, manifest: Manifest, store: BlobStore) -> Control:
    """Store a plan, and return the record that names it. Raises UserError if it is too large."""
    if plan.is_too_large_for(manifest):
        raise UserError(_TOO_MANY)
    change = DataChange(
        plan=store.put(encode_message(plan)),
        epoch_units=plan.epoch_units(WorkUnits.of_run(manifest)),
        since=plan.mixtures[-1].since if plan.mixtures else LedgerState(),
    )
    return control.model_copy(update={"data": change})


def rewind_data(control: Control, *, reached: Reached) -> Control:
    """The record for a rollback. The newest mixture holds from the checkpoint on."""
    if control.data is None:
        return control
    since = used_by_both(control.data.since, reached.ledger)
    notes = [note.model_copy(update={"from_round": min(note.from_round, reached.round)}) for note in control.data_notes]
    return control.model_copy(update={"data": control.data.model_copy(update={"since": since}), "data_notes": notes})


def token_fractions(plan: DataPlan, units: WorkUnits) -> dict[str, float]:
    """Each dataset's fraction of the tokens in the newest mixture, by its name."""
    tokens = {
        dataset.name: weight * dataset.num_tokens / dataset.num_units(units)
        for dataset, weight in zip(plan.datasets, plan.weights, strict=True)
    }
    return {name: amount / sum(tokens.values()) for name, amount in tokens.items()}


def _fill_in_weights(weights: Mapping[str, float], before: Mapping[str, float]) -> dict[str, float]:
    """Datasets without a new weight share the rest of 1 as they did before."""
    unnamed = {name: fraction for name, fraction in before.items() if fraction and name not in weights}
    rest = 1.0 - sum(weights.values())
    return {name: rest * fraction / sum(unnamed.values()) for name, fraction in unnamed.items()} | dict(weights)


def _unit_weights(datasets: Sequence[Dataset], weights: Mapping[str, float], units: WorkUnits) -> list[int]:
    rates = [weights.get(dataset.name, 0.0) * dataset.num_units(units) / dataset.num_tokens for dataset in datasets]
    if sum(weights.values()) / sum(rates) < MIN_UNIT_FILL * units.mean_tokens:
        name = datasets[rates.index(max(rates))].name
        raise UserError(f"{name} is too small for its weight, and would be repeated very often; lower the weight")
    return [max(round(_WEIGHT_SCALE * rate / sum(rates)), 1) if rate else 0 for rate in rates]
