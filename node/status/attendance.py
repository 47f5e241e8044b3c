"""Counts the peers of a run that waits for `sync.min_peers`, and describes them for people.

A peer counts when it is ready, which it announces with the state "waiting" (node/peer/waiting.py). Public peers do not
count, because one stranger can create any number of them, and none can be audited before it trains.
"""

import textwrap
from collections.abc import Iterable

from node.status.document import MAX_ATTENDANCE_NAMES, Attendance, display_name
from protocol.run.records import PeerRecord

ORGANISERS_HINT = "`llm-node start` in another terminal starts the run without the rest"
VOLUNTEERS_HINT = "The organiser can start without the rest, with llm-node start"
_MAX_NAMES_CHARS = 100
"""The text must fit into a notice of the status document."""


def count_attendance(records: Iterable[PeerRecord], *, min_peers: int, counts_paused: bool = False) -> Attendance:
    """`records` has one record for each live machine. Sites with local data count while paused, because their hours may
    never overlap, and the run waits for them anyway."""
    records = list(records)
    ready, joining = (
        sorted(display_name(r.name, r.peer) for r in records if r.is_trusted and r.state in states)
        for states in (["waiting", "paused"] if counts_paused else ["waiting"], ["joining"])
    )
    return Attendance(
        min_peers=min_peers,
        num_ready=len(ready),
        ready=ready[:MAX_ATTENDANCE_NAMES],
        num_joining=len(joining),
        has_public_peers=not all(record.is_trusted for record in records),
    )


def attendance_text(attendance: Attendance) -> str:
    """A sentence on the awaited peers, such as "The run waits for 1 more peer: 2 of 3 ready (anna, ben)"."""
    num_ready = attendance.num_ready
    names = ", ".join([*attendance.ready, *["…"] * (num_ready > len(attendance.ready))])
    names = textwrap.shorten(names, _MAX_NAMES_CHARS, placeholder=" …")
    if (num_missing := attendance.min_peers - num_ready) <= 0:
        return f"Enough peers are ready ({names})"
    missing = f"{num_missing}{' more' * bool(num_ready)}{' trusted' * attendance.has_public_peers}"
    text = f"The run waits for {missing} peer{'s' * (num_missing > 1)}"
    if num_ready:
        text += f": {num_ready} of {attendance.min_peers} ready ({names})"
    return text + f"; {attendance.num_joining} still loading" * bool(attendance.num_joining)
