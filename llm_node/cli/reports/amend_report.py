"""What `llm-node amend` shows about new data, the mixture and the length."""

import contextlib
import math
from bisect import bisect_left
from collections.abc import Sequence
from functools import partial

from bootstrap.amendments.data_change import token_fractions
from bootstrap.controls import Controls
from bootstrap.creation.source_reader import SourceResult
from llm_node.cli.reports.data_report import sample_lines, source_warnings
from model.data.mixing import MAX_EPOCHS
from model.data.tokenizer import Tokenizer
from node.data.data_blobs import current_plan
from node.data.data_order import DataOrder
from node.status.credit import stored_history
from node.storage.home import blobs_of
from node.units import count, duration, site_epochs_text
from protocol.errors import UserError
from protocol.run.manifest import MAX_TOTAL_TOKENS
from protocol.run.run_facts import RunFacts, ledger_under

_MIN_READ_FRACTION = 0.9


def new_data_lines(controls: Controls, results: Sequence[SourceResult]) -> list[str]:
    """For each source what was read, as in the report of `init`."""
    manifest = controls.manifest
    tokenizer = Tokenizer.of_run(blobs_of(controls.folder).read(manifest.tokenizer_blob), manifest.tokenizer)
    lines = []
    for result in results:
        details = [*result.read.lines(), *result.counts.lines()]
        if result.num_heldout_copies:
            details.append(f"Documents from which held-out text was removed: {result.num_heldout_copies:,}")
        details += sample_lines(result, tokenizer)
        lines += [f"Data {result.name}", *(f"  {line}".rstrip() for line in details), ""]
    return [*lines, *source_warnings(results)]


def mixture_lines(controls: Controls) -> list[str]:
    """The datasets of the run, with the names by which their weights can be changed."""
    control = controls.file.read()
    plan = current_plan(controls.manifest, control, blobs_of(controls.folder))
    ledger = ledger_under(controls.manifest, control)
    fractions = token_fractions(plan, ledger.units)
    lines = ["The mixture is now:"]
    for dataset in plan.datasets:
        epochs = fractions[dataset.name] * ledger.tokens_left / dataset.num_tokens
        repeated = f"; the rest of the run repeats it {epochs:.0f} times" if epochs > MAX_EPOCHS else ""
        lines.append(
            f"  {100 * fractions[dataset.name]:3.0f} %  {dataset.name} ({count(dataset.num_tokens)} tokens){repeated}"
        )
    return lines


def unread_data_warnings(controls: Controls, *, num_added: int) -> list[str]:
    """Warn if the run ends long before it has read the datasets that were just added, and name the length that suffices."""
    manifest = controls.manifest
    control = controls.file.read()
    if not (total_tokens := control.length(manifest).total_tokens):
        return []
    plan = current_plan(manifest, control, blobs_of(controls.folder))
    units = ledger_under(manifest, control).units
    order = DataOrder(units, plan, seed=manifest.order_seed)

    def fraction_read(dataset: int, length_tokens: int) -> float:
        trusted_tokens = length_tokens - plan.mixtures[-1].since.public_tokens
        return order.fraction_read(dataset, num_units=units.with_length(trusted_tokens).total)

    warnings = []
    for dataset in range(len(plan.datasets) - num_added, len(plan.datasets)):
        if plan.weights[dataset] and (fraction := fraction_read(dataset, total_tokens)) < _MIN_READ_FRACTION:
            needed_tokens = bisect_left(range(MAX_TOTAL_TOKENS), 1.0, key=partial(fraction_read, dataset))
            warnings.append(
                f"warning: The run ends after reading about {100 * fraction:.0f} % of {plan.datasets[dataset].name}. "
                f"To read all of it, run `llm-node amend --tokens {math.ceil(needed_tokens / 1000)}k`."
            )
    return warnings


def length_line(controls: Controls) -> str:
    """The run's present length."""
    manifest = controls.manifest
    control = controls.file.read()
    length = control.length(manifest)
    if control.last_round:
        return f"The run ends after {control.last_round} rounds, because of `llm-node finish`."
    if length.total_s:
        return f"Length: {duration(length.total_s)} of training in all."
    if length.total_epochs:
        return f"Length: {site_epochs_text(length.total_epochs)}."
    if not length.total_tokens:
        return "The run has no fixed end."
    ledger = ledger_under(manifest, control)
    epochs = ledger.total_epochs(manifest)
    of_data = f" ({epochs:.3g} times the data)" if epochs else ""
    line = f"Length: {count(length.total_tokens)} {manifest.unit}{of_data}"
    facts = RunFacts.of_stored(manifest, control)
    with contextlib.suppress(UserError):  # the amendment has reported the unusable history
        done = stored_history(controls.folder, facts).saved.progress.done_fraction(facts) or 0.0
        line += f"; {100 * done:.0f} % is done"
    return f"{line}."
