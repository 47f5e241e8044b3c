"""The status of a model in stages counts machines, and shows their layers, the paths and the bottleneck."""

import pytest

from node.events import peer_name
from node.status.document import PipelineStatus, StatusDocument, encode_document, parse_document
from node.status.store import StatusStore
from protocol.identity import PeerId
from tests.node.status.samples import (
    NOW_S,
    document_of,
    machine,
    peer_id,
    replaced,
    replicated_document,
    revoking,
    stage_peer_id,
    staged_document,
    staged_manifest,
    status_of,
    three_machines,
    waiting_document,
)


def pipeline_of(document: StatusDocument) -> PipelineStatus:
    pipeline = parse_document(encode_document(document)).pipeline
    assert pipeline is not None
    return pipeline


def test_each_machine_counts_once() -> None:
    document = staged_document()
    swarm = document.swarm
    assert {peer.peer: peer.stages for peer in document.peers} == {peer_id(n + 1): [2 * n, 2 * n + 1] for n in range(3)}
    assert (swarm.peers, swarm.training, swarm.sent_bytes) == (3, 3, 3 * 2_000_000)
    assert swarm.tokens_per_s == 500.0, "a token counts once, although four peers compute it"
    assert [(contributor.peers, contributor.tokens) for contributor in document.contributors] == [
        (1, 50_000),
        (1, 33_333),
        (1, 16_667),
    ]
    assert [stage.microbatches_per_s for stage in document.stages] == [10.0] * 4 + [5.0] * 2
    assert peer_name(stage_peer_id(2, 3), {PeerId(record.peer): record for record in three_machines()}) == "attic"


def test_the_bottleneck_is_the_longest_time_for_an_average_microbatch() -> None:
    pipeline = pipeline_of(staged_document())
    assert [row.compute_s for row in pipeline.machines] == pytest.approx([0.6, 0.4, 0.4])
    assert [(stop.stage, stop.machine) for stop in pipeline.paths[1]] == [(0, 0), (1, 0), (2, 1), (4, 2)]
    assert pipeline.bottleneck is not None
    assert pipeline.bottleneck.text == "The bottleneck is the speed of tower: it computes for 0.60 s per micro-batch."


def test_only_transfers_between_machines_count_for_an_uplink() -> None:
    pipeline = pipeline_of(staged_document(*three_machines(attic_bytes_per_s=12_500.0)))
    tower, attic, laptop = (row.uplink_s for row in pipeline.machines)
    assert (attic / tower, laptop / tower) == pytest.approx((100, 2 / 3))
    assert pipeline.bottleneck is not None
    assert "the uplink of attic: at 0.10 Mbit/s" in pipeline.bottleneck.text


def test_replicas_divide_their_work_and_exchange_as_machines() -> None:
    document = replicated_document()
    compute_s = {row.peer: row.compute_s for row in pipeline_of(document).machines}
    assert [compute_s[peer_id(number)] for number in (2, 3, 5)] == pytest.approx([0.75 * 0.3, 0.25 * 2.0, 0.0])
    assert [(exchange.peer, exchange.partner) for exchange in document.exchanges] == [(peer_id(2), peer_id(3))]
    assert [peer.state for peer in document.peers] == ["training"] * 4 + ["spare"]


def test_a_waiting_pipeline_names_the_missing_stages() -> None:
    pipeline = pipeline_of(waiting_document())
    assert [(row.stages, row.loading) for row in pipeline.machines] == [([0, 1, 2], []), ([], [3])]
    assert "lacks 1 machine with 5.0 GiB" in pipeline.why_waiting
    assert pipeline.bottleneck is None
    assert pipeline_of(staged_document(*machine(1, range(0, 64, 2)), num_stages=64)).why_waiting


@pytest.mark.parametrize("has_left", [False, True])
def test_a_stage_peer_that_is_gone_leaves_only_its_tokens(has_left: bool) -> None:
    with StatusStore(":memory:") as store:
        _, gone = machine(3, [3], state="leaving" if has_left else "training")
        store.observe([gone], now_s=NOW_S if has_left else NOW_S - 60.0)
        store.observe(three_machines(), now_s=NOW_S)
        document = status_of(store, staged_manifest())
    assert (document.pipeline, document.warnings) == (staged_document().pipeline, [])
    assert (len(document.peers), [contributor.tokens for contributor in document.contributors]) == (
        3,
        [40_000, 33_333, 26_667],
    )


@pytest.mark.parametrize("how", ["silent", "leaving", "revoked"])
def test_stage_peers_go_with_their_machine(how: str) -> None:
    own, *others = three_machines()
    with StatusStore(":memory:") as store:
        last = replaced(own, state="leaving") if how == "leaving" else own
        store.observe([last], now_s=NOW_S - 60.0 * (how == "silent"))
        store.observe(others, now_s=NOW_S)
        document = status_of(store, staged_manifest(), control=revoking(own.peer) if how == "revoked" else None)
    assert [stage.peers for stage in document.stages] == [0, 0, 1, 1, 1, 1]
    assert (document.swarm.peers, pipeline_of(document).paths) == (2, [])
    assert len(document.warnings) == (how == "silent")


def test_a_machine_is_gone_sooner_if_the_others_have_taken_over() -> None:
    with StatusStore(":memory:") as store:
        store.observe([*machine(1, [0]), *machine(2, [1])], now_s=NOW_S - 15.0)
        store.observe(machine(3, [1]), now_s=NOW_S)  # its placement still has machine 1
        pipeline = pipeline_of(status_of(store, staged_manifest()))
    assert [row.peer for row in pipeline.machines] == [peer_id(1), peer_id(3)]


def test_false_records_do_not_break_the_document() -> None:
    false = machine(4, [0, 63], paths=[[], ["none"]], forward_s=1e6)
    assert len(pipeline_of(staged_document(*three_machines(attic_bytes_per_s=5e-324), *false)).paths) == 3
    assert staged_document(*false[1:]).peers[0].peer == peer_id(4)
    assert document_of(*false).pipeline is None


def test_a_held_out_loss_counts_at_once_although_only_stage_0_measures_it() -> None:
    with StatusStore(":memory:") as store:
        store.observe([*machine(1, [0], heldout_loss=6.0, heldout_round=0), *machine(2, range(1, 6))], now_s=NOW_S)
        store.observe(machine(1, [0], sequence=2, heldout_loss=5.0, heldout_round=8), now_s=NOW_S)
        assert status_of(store, staged_manifest()).swarm.heldout_loss == 5.0
