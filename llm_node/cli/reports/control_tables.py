"""The tables of `llm-node invite --list` and `llm-node checkpoints`. Names are `Text` objects, so rich ignores markup in them."""

from collections.abc import Sequence

from rich.table import Table
from rich.text import Text

from bootstrap.invitation_book import InvitationBook
from node.checkpoints.approved import KeptCheckpoint, current
from node.status.document import InvitationStatus
from node.status.store import SeenRecord
from node.units import duration, loss_text, size
from protocol.deadlines import GONE_AFTER_S
from protocol.helpers.safe_text import printable
from protocol.run.invitations import ALL_RUNS
from protocol.run.manifest import Manifest

_MAX_PEERS = 10
"""Peers that are listed per invitation."""


def invitation_table(
    book: InvitationBook, statuses: Sequence[InvitationStatus], *, run: Manifest, now_s: float
) -> Table:
    """Each invitation of the run, with what became of its updates."""
    table = _table("key", "for", "kind", "state", "updates", "used", "refused", "missing")
    for column in table.columns:
        column.no_wrap = column.header != "for"
    for column in table.columns[4:]:
        column.justify = "right"
    by_key = {status.key: status for status in statuses}
    for invitation in book.invitations(run):
        state = book.state_of(invitation, now_s=now_s)
        if state == "valid" and invitation.expires_at_s:
            state = f"{duration(invitation.expires_at_s - now_s)} left"
        key = invitation.key[-8:]
        kind = "all runs" if invitation.run == ALL_RUNS else invitation.kind
        table.add_row(*map(Text, [key, invitation.name, kind, state, *_counts(by_key.get(key))]))
    return table


def invited_peer_table(book: InvitationBook, peers: Sequence[SeenRecord], *, run: Manifest, now_s: float) -> Table:
    """The peers that have used each invitation. One table with the invitations would not fit into 80 columns."""
    table = _table("invitation", "peers")
    for invitation in book.invitations(run):
        own = [seen for seen in peers if seen.record.invitation == invitation.key]
        lines = [_peer_line(seen, book, now_s) for seen in own[:_MAX_PEERS]]
        lines += [f"and {len(own) - _MAX_PEERS} more"] * (len(own) > _MAX_PEERS)
        if lines:
            table.add_row(Text(invitation.name or invitation.key[-8:]), Text("\n".join(lines)))
    return table


def checkpoint_table(checkpoints: Sequence[KeptCheckpoint], *, now_s: float) -> Table:
    """The kept checkpoints, oldest first. Those of a custom model have no loss, so the column is left out."""
    has_loss = any(checkpoint.approved.loss is not None for checkpoint in checkpoints)
    table = _table("round", *["loss"] * has_loss, "approved", "size", "from", "")
    for checkpoint in checkpoints:
        note = "current" if checkpoint is current(checkpoints) else "discarded" if checkpoint.is_discarded else ""
        note = "damaged" if checkpoint.is_damaged else note
        source = printable(checkpoint.source) + ("" if checkpoint.is_from_trusted else " (public)")
        age = f"{duration(now_s - checkpoint.approved_at_s)} ago"
        loss = [loss_text(checkpoint.approved.loss)] * has_loss
        cells = [str(checkpoint.approved.round), *loss, age, size(checkpoint.size_bytes), source, note]
        table.add_row(*map(Text, cells))
    return table


def _counts(status: InvitationStatus | None) -> list[str]:
    if status is None:
        return ["–"] * 4
    fractions = (count / status.num_updates for count in (status.used, status.refused, status.waited))
    return [f"{status.num_updates:,}", *(f"{100 * fraction:.0f} %" for fraction in fractions)]


def _peer_line(seen: SeenRecord, book: InvitationBook, now_s: float) -> str:
    record = seen.record
    if record.peer in book.revoked or record.invitation in book.revoked:
        state = "excluded"
    elif record.state == "leaving" or now_s - seen.seen_at_s > GONE_AFTER_S:
        state = f"seen {duration(now_s - seen.seen_at_s)} ago"
    else:
        state = "spare" if record.state == "serving" else record.state
    return " ".join(filter(None, [record.peer[-8:], printable(record.name).strip(), f"({state})"]))


def _table(*columns: str) -> Table:
    return Table(*columns, box=None, pad_edge=False, header_style="dim")
