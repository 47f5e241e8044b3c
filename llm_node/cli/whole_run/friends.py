"""What `llm-node train` says at its end about the friends: the tokens that each has trained, and the time that this saved.

The saved time is an estimate. Alone, this machine would have trained the friends' tokens at its own speed, but without
averaging, and without the tokens by which a default length grows for a swarm. The friends share the result by their tokens.
"""

from collections.abc import Sequence
from pathlib import Path

from node.peer.summary import Summary
from node.status.credit import CreditSums, stored_history
from node.status.document import Contributor
from node.swarm.control_file import ControlFile
from node.units import count, duration
from protocol.errors import UserError
from protocol.helpers.safe_text import no_command, printable
from protocol.run.invitations import OWN_NAME
from protocol.run.manifest import Manifest
from protocol.run.run_facts import RunFacts

NUM_NAMED = 10


def friend_lines(folder: Path, manifest: Manifest, summary: Summary | None) -> list[str]:
    """The lines for the run in this folder of the organiser's home; none if no friend has trained.

    Args:
        summary: that of the organiser's own peer, if it has trained in this command.
    """
    facts = RunFacts.of_stored(manifest, ControlFile(folder, manifest).read())
    try:
        contributors = CreditSums(stored_history(folder, facts), facts).contributors()
    except UserError:  # the bootstrap node has warned of it
        return []
    return contribution_lines(contributors, facts, summary)


def contribution_lines(contributors: Sequence[Contributor], facts: RunFacts, summary: Summary | None) -> list[str]:
    """A line for each friend, and one for their sum. The claims of public peers without an audit save no time."""
    if not (friends := [row for row in contributors if row.invitation != OWN_NAME]):
        return []
    own_tokens = sum(row.tokens for row in contributors if row.invitation == OWN_NAME)
    added_tokens = sum(row.tokens for row in friends if _is_believed(row))
    saved_s = _saved_s(facts, summary, own_tokens=own_tokens, added_tokens=added_tokens)

    def line(name: str, tokens: int) -> str:
        text = f"{name} trained {count(tokens)} tokens ({100 * tokens / (own_tokens + added_tokens):.0f} % of the run)"
        if saved_s is None:
            return text
        part_s = saved_s * tokens / added_tokens
        return f"{text}, which saved " + (f"about {duration(part_s)}" if part_s >= 1.0 else "no time")

    lines = []
    for row in friends[:NUM_NAMED]:
        name = no_command(printable(row.name))
        claim = f"{name} claims {count(row.tokens)} tokens, which no audit has verified"
        lines.append(line(name, row.tokens) if _is_believed(row) else claim)
    if len(friends) > 1 and added_tokens:
        lines.append(line("Together, your friends", added_tokens))
    return lines


def _is_believed(row: Contributor) -> bool:
    return row.is_trusted or row.is_verified


def _saved_s(facts: RunFacts, summary: Summary | None, *, own_tokens: int, added_tokens: int) -> float | None:
    """None if this machine's speed is not known, or if it could not have trained the friends' data or stages."""
    manifest = facts.manifest
    if summary is None or not summary.tokens or manifest.has_local_data or manifest.stages:
        return None
    lone_tokens: float = own_tokens + added_tokens
    if length_tokens := facts.control.length(manifest).total_tokens:
        lone_tokens = min(lone_tokens, length_tokens)  # the rest was trained twice, or rolled back
        if facts.control.has_default_length(manifest):
            lone_tokens *= manifest.sync.total_tokens / length_tokens
    token_s = (summary.time_s["gradients"] + summary.time_s["optimizer"]) / summary.tokens
    return (lone_tokens - own_tokens) * token_s - summary.time_s["averaging"]
