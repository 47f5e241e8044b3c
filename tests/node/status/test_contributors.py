"""The list of contributors."""

from node.status.store import StatusStore
from node.status.summary import FORGET_AFTER_S, swarm_status
from tests.node.status.samples import NOW_S, document_of, manifest, peer_id, record, revoking
from tests.protocol.samples import ticket


def test_peers_of_one_name_count_together_but_a_stranger_cannot_use_that_name() -> None:
    public = ticket("forum", kind="public", run=manifest().run_id).certify(peer_id(3))
    records = [record(1, name="Ada"), record(2, name="Ada"), record(3, name="Ada", certificate=public, tokens=7)]
    assert document_of(*records, now_s=NOW_S + 2 * FORGET_AFTER_S)["contributors"] == [
        {
            "name": "Ada",
            "invitation": "friends",
            "is_trusted": True,
            "is_verified": False,
            "peers": 2,
            "tokens": 200_000,
        },
        {"name": "Ada", "invitation": "forum", "is_trusted": False, "is_verified": False, "peers": 1, "tokens": 7},
    ]


def test_the_claims_of_a_revoked_peer_no_longer_count() -> None:
    with StatusStore(":memory:") as store:
        store.observe([record(1), record(2, tokens=2**60)], now_s=NOW_S)
        document = swarm_status(store, manifest(), now_s=NOW_S, control=revoking(peer_id(2)))
    assert [each["name"] for each in document["contributors"]] == ["peer-1"]
    assert document["swarm"]["tokens"] == 100_000
