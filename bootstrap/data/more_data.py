"""`llm-node amend --data`: reads the arguments, and prepares the sources that are new to the run."""

import math
from collections.abc import Sequence
from pathlib import Path

from bootstrap.amendments.data_change import NewData, check_mixture
from bootstrap.controls import Controls
from bootstrap.creation.run_data import RunData
from bootstrap.creation.run_sources import run_sources
from bootstrap.creation.source_reader import Progress, SourceResult
from model.data.reading.options import ReadOptions
from node.data.data_blobs import current_plan
from node.storage.home import blobs_of
from node.storage.layout import job_file
from protocol.errors import UserError
from protocol.run.data_plan import DataPlan, Dataset
from protocol.run.manifest import Manifest


def prepare_more(
    controls: Controls,
    arguments: Sequence[str],
    *,
    private: Path,
    reading: ReadOptions,
    max_chars: int = 0,
    progress: Progress = lambda doing, report: None,
) -> tuple[NewData, list[SourceResult]]:
    """Store the shards of the new sources; returns the change, and what was read.

    Args:
        arguments: sources as for `init`, or NAME:WEIGHT for a dataset that the run has.
        private: see `Home.private_folder`.

    Raises:
        UserError: the run cannot get this data.
    """
    manifest = controls.manifest
    plan = _changeable_plan(controls, private)
    known = [dataset.name for dataset in plan.datasets]
    weights, others = _split_arguments(arguments, known)
    sources = [use for use in run_sources(others, None) if use.is_trained]
    names = [use.source.name for use in sources]
    if name := next((name for name in names if [*known, *names].count(name) > 1), ""):
        raise UserError(
            f"the name {name} is taken; write --data {name}:WEIGHT to change its weight, or rename the new data"
        )
    weights |= {use.source.name: use.source.weight for use in sources if use.source.weight is not None}
    if _replaces_initial(manifest, weights):
        weights.setdefault(known[0], 0.0)
    check_mixture(plan, names, weights)
    reading = reading.for_run(manifest)
    datasets = []
    results = []
    for source, name in zip(sources, names, strict=True):
        data = RunData(
            [source], reading=reading, max_chars=max_chars, heldout_tokens=0, run_tokens=None, progress=progress
        )
        if (part := data.store_more(manifest, blobs_of(controls.folder), private=private)) is None:
            raise UserError(f"{name} has less than one sequence of text that is not held out; add text")
        datasets.append(Dataset(name=name, parts=[part]))
        results += data.results
    return NewData(datasets, weights), results


def _changeable_plan(controls: Controls, private: Path) -> DataPlan:
    manifest = controls.manifest
    controls.check_may_sign()
    if manifest.shard_index is None:
        raise UserError(f"the peers of {manifest.name} train on their own data; start a new run for other data")
    plan = current_plan(manifest, controls.file.read(), blobs_of(controls.folder))
    if plan.prepared_fraction < 1.0 and (job := job_file(private, manifest)).exists():
        raise UserError(
            f"the bootstrap node is still preparing the run's data; wait, or delete {job} to give up the rest"
        )
    return plan


def _split_arguments(arguments: Sequence[str], known: Sequence[str]) -> tuple[dict[str, float], list[str]]:
    """The weights of known datasets, and the other arguments."""
    if "local" in arguments:
        raise UserError("a published run cannot begin to read the volunteers' local data; start a new run for that")
    weights = {}
    others = []
    for argument in arguments:
        name, _, ending = argument.rpartition(":")
        if name not in known:
            others.append(argument)
            continue
        try:
            weights[name] = float(ending)
        except ValueError:
            weights[name] = math.nan
        if weights[name] != 0.0 and not 1e-9 <= weights[name] <= 1e15:
            raise UserError(f"the weight of {name} cannot be used; write it like {name}:0.3, or {name}:0 to drop it")
    return weights, others


def _replaces_initial(manifest: Manifest, weights: dict[str, float]) -> bool:
    """`init` shuffles its sources into the same shards. To get other weights, all of them are prepared again."""
    names = {source.name for source in manifest.data.trained_sources}
    return len(names) > 1 and names <= set(weights)
