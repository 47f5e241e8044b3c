"""The order of the deadlines, for a tiny model on a LAN and for 70B on a slow home link."""

from typing import Any

import pytest

from bootstrap.creation.defaults import snapshot_interval_s, with_pace
from model.architectures.presets import PRESETS
from node.pipeline.controller import GATHER_S, MachineFacts
from protocol import deadlines as fixed
from protocol.discovery.directory import MAX_LIFE_S
from protocol.run.manifest import Manifest
from protocol.run.sizes import deadlines_of, exchange_plan, max_snapshot_bytes, num_trained_per_peer
from protocol.wire.messages import CHUNK_BYTES, chunk_time_s
from tests.protocol.samples import manifest

LLAMA_70B = {
    "vocab_size": 128_256,
    "hidden_size": 8192,
    "intermediate_size": 28_672,
    "num_layers": 80,
    "num_heads": 64,
    "num_kv_heads": 8,
    "max_sequence_tokens": 8192,
    "tie_embeddings": False,
}
AT_HOME = {"model": LLAMA_70B, "sync": {"uplink_mbit": 2.0}}
ADAPTERS = {
    "inner": {"lr": 1e-4, "sequence_tokens": 64, "step_sequences": 8, "lora_rank": 16},
    "initial_state": {"files": ["33" * 32] * 81},
}
RUNS: dict[str, dict[str, Any]] = {
    "1m on a LAN": {"model": PRESETS["1m"], "sync": {"uplink_mbit": 1000.0}},
    "70B at home": AT_HOME,
    "70B with LoRA at home": AT_HOME | ADAPTERS,
    "70B in stages at home": AT_HOME | {"kind": "stages", "pipeline": {"stages": 20}},
}
NUM_RECEIVERS = 3
"""Nodes that download from one peer at the same time."""
CPU_FLOPS = 100e9


@pytest.fixture(params=RUNS)
def planned(request: pytest.FixtureRequest) -> Manifest:
    return with_pace(manifest(**RUNS[request.param]), fixed=())


def sending_s(planned: Manifest, num_bytes: float) -> float:
    return num_bytes / planned.sync.uplink_bytes_per_s


def download_s(planned: Manifest) -> float:
    return NUM_RECEIVERS * sending_s(planned, 4 * num_trained_per_peer(planned))


def test_a_request_outlasts_its_steps() -> None:
    assert fixed.PING_S < fixed.QUICK_REPLY_S < fixed.HANDSHAKE_S < fixed.REPLY_S
    assert fixed.CONNECT_S + fixed.REPLY_S < fixed.SLOW_REPLY_S < fixed.CALL_S <= fixed.LONG_PATIENCE_S


def test_a_peer_is_silent_before_it_is_gone_and_gone_before_its_record_expires() -> None:
    assert fixed.HEARTBEAT_S < fixed.NEXT_RECORD_S < fixed.MACHINE_SILENCE_S < fixed.OVERDUE_S < fixed.MAX_SILENCE_S
    assert fixed.MAX_SILENCE_S < fixed.GONE_AFTER_S < fixed.RECORD_TTL_S < MAX_LIFE_S < fixed.FORGET_AFTER_S
    assert MAX_LIFE_S + fixed.MAX_CLOCK_DIFFERENCE_S < fixed.MAX_TTL_S


def test_a_record_that_is_read_seldom_is_still_recent() -> None:
    assert fixed.REFRESH_S + fixed.NEXT_RECORD_S < fixed.MAX_SILENCE_S


def test_a_wait_for_other_nodes_allows_a_second_attempt() -> None:
    assert 2 * fixed.SPREAD_S < fixed.NOTICE_S
    assert 2 * fixed.HANDSHAKE_S + fixed.RETRY_S < fixed.PATIENCE_S
    assert fixed.GONE_AFTER_S + fixed.SPREAD_S < fixed.LONG_PATIENCE_S
    assert fixed.GONE_AFTER_S + 2 * fixed.CALL_S < fixed.MARGIN_S
    assert fixed.NEXT_RECORD_S < GATHER_S


def test_a_shared_uplink_is_not_mistaken_for_a_stalled_peer(planned: Manifest) -> None:
    num_streams = NUM_RECEIVERS + exchange_plan(planned).num_partners
    assert num_streams * sending_s(planned, CHUNK_BYTES) < chunk_time_s(CHUNK_BYTES)


def test_an_exchange_and_a_proof_arrive_in_time(planned: Manifest) -> None:
    plan = exchange_plan(planned)
    payload_s = sending_s(planned, plan.payload_bytes)
    assert payload_s < plan.exchange_rounds * planned.sync.shortest_round_s
    assert (1 + plan.num_partners) * payload_s < deadlines_of(planned).proof_s


def test_the_final_averaging_has_time_for_every_slice(planned: Manifest) -> None:
    plan = exchange_plan(planned)
    deadlines = deadlines_of(planned)
    exchange_s = fixed.REPLY_S + plan.num_partners * sending_s(planned, plan.payload_bytes)
    assert exchange_s < deadlines.final_exchange_s <= deadlines.turn_s
    assert plan.num_slices * exchange_s < deadlines.turn_s


def test_a_snapshot_is_offered_until_it_is_downloaded(planned: Manifest) -> None:
    assert fixed.SPREAD_S + deadlines_of(planned).download_s < snapshot_interval_s(planned)
    assert download_s(planned) < deadlines_of(planned).download_s


def test_a_public_peer_with_the_typical_uplink_can_deliver_a_snapshot(planned: Manifest) -> None:
    assert download_s(planned) < deadlines_of(planned).public_download_s(max_snapshot_bytes(planned))


def test_peers_wait_longer_for_the_approval_than_the_bootstrap_node_waits_for_them(planned: Manifest) -> None:
    deadlines = deadlines_of(planned)
    approval_s = len(planned.parts) * deadlines.download_s + deadlines.local_losses_s + fixed.AGREEMENT_S
    assert approval_s < deadlines.upload_wait_s


def test_evaluations_on_a_cpu_are_awaited_but_a_false_report_is_not(planned: Manifest) -> None:
    deadlines = deadlines_of(planned)
    evaluation_s = 2 * planned.num_parameters * 16_384 / CPU_FLOPS
    assert 3 * evaluation_s <= deadlines.evaluation_s(evaluation_s) <= deadlines.evaluation_s(1e12) < 2 * fixed.DAY_S


def test_a_machine_can_download_all_stages_twice_before_it_stops_waiting(planned: Manifest) -> None:
    interval_s = snapshot_interval_s(planned)
    facts = MachineFacts(
        now_s=0.0, name="a", machines={}, has_room=True, transfer_s={}, microbatch_s=1.0, backup_interval_s=interval_s
    )
    assert fixed.MARGIN_S + 2 * sending_s(planned, 4 * planned.num_trained) < facts.max_wait_s
