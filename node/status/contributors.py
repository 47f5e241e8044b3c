"""The list of contributors, made from the names and tokens that peers claim.

Peers with the same name count together only if they also have the same invitation. So a stranger who copies a name gets a row
of their own. All peers of a public link share one invitation, so verified peers and others also get separate rows.
"""

import heapq
from collections import Counter
from collections.abc import Iterable

from node.status.document import MAX_CONTRIBUTORS, Contributor, display_name
from node.status.standings import Standings
from protocol.run.records import PeerRecord


def contributors(records: Iterable[PeerRecord], *, path_length: int, standings: Standings) -> list[Contributor]:
    """The contributors with the most tokens. In a pipeline, `path_length` peers share each token."""
    groups: dict[tuple[str, str, bool], list[PeerRecord]] = {}
    tokens: Counter[tuple[str, str, bool]] = Counter()
    for record in records:
        if record.role == "trainer" and record.tokens:
            key = (display_name(record.name, record.peer), record.invitation, standings.was_verified(record))
            groups.setdefault(key, []).append(record)
            tokens[key] += record.tokens
    first = heapq.nsmallest(MAX_CONTRIBUTORS, groups, key=lambda key: (-tokens[key], key))
    return [_contributor(key[0], groups[key], tokens[key] // path_length, is_verified=key[2]) for key in first]


def _contributor(name: str, records: list[PeerRecord], tokens: int, *, is_verified: bool) -> Contributor:
    certificate = records[0].certificate
    return Contributor(
        name=name,
        invitation="organiser" if certificate is None else certificate.invitation.name,
        is_trusted=records[0].is_trusted,
        is_verified=is_verified,
        peers=len(records),
        tokens=tokens,
    )
