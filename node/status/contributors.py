"""The list of contributors, made from the names and tokens that peers claim.

Peers with the same name count together only if they also have the same invitation. So a stranger who copies a name gets a row
of their own.
"""

import heapq
from collections import Counter
from collections.abc import Iterable

from node.status.document import MAX_CONTRIBUTORS, Contributor, display_name
from protocol.run.records import PeerRecord


def contributors(records: Iterable[PeerRecord], *, path_length: int) -> list[Contributor]:
    """The contributors with the most tokens. In a pipeline, `path_length` peers share each token."""
    groups: dict[tuple[str, str], list[PeerRecord]] = {}
    tokens: Counter[tuple[str, str]] = Counter()
    for record in records:
        if record.role == "trainer" and record.tokens:
            key = (display_name(record.name, record.peer), record.invitation)
            groups.setdefault(key, []).append(record)
            tokens[key] += record.tokens
    first = heapq.nsmallest(MAX_CONTRIBUTORS, groups, key=lambda key: (-tokens[key], key))
    return [_contributor(key[0], groups[key], tokens[key] // path_length) for key in first]


def _contributor(name: str, records: list[PeerRecord], tokens: int) -> Contributor:
    certificate = records[0].certificate
    return Contributor(
        name=name,
        invitation="organiser" if certificate is None else certificate.invitation.name,
        is_trusted=records[0].is_trusted,
        peers=len(records),
        tokens=tokens,
    )
