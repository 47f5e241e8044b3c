"""Describes the length of a run. `llm-node runs` uses this, and must not wait for torch."""

from node.units import count, epochs_text, length_text, site_epochs_text
from protocol.run.control import Control
from protocol.run.manifest import Manifest
from protocol.run.run_end import planned_rounds
from protocol.run.run_facts import ledger_under


def describe_length(manifest: Manifest, control: Control) -> str:
    """The length of a run with the amendments in `control`."""
    length = control.length(manifest)
    if control.last_round:
        return f"the run is set to end after {control.last_round:,} rounds"
    if length.total_s:
        is_fixed = not (manifest.sync.pace_adapts or control.pace_changes)
        rounds = f" ({planned_rounds(manifest, control):,} rounds)" if is_fixed else ""
        return f"{length_text(length.total_s)} of training{rounds}"
    if length.total_epochs:
        return site_epochs_text(length.total_epochs)
    if not length.total_tokens:
        return "no fixed end"
    tokens = f"{count(length.total_tokens)} {manifest.unit}"
    if control.has_automatic_length(manifest):
        tokens += f"; up to {count(manifest.sync.max_tokens)} if peers join"
    if (num_epochs := ledger_under(manifest, control).total_epochs(manifest)) is None:
        return tokens
    epochs = epochs_text(num_epochs)
    return f"{epochs} epoch{'s' * (epochs != '1')} ({tokens})"
