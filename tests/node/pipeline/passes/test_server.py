"""Micro-batches pass through real stages, also when peers send wrong messages."""

import asyncio
from unittest import mock

import pytest
import torch

from model.data.planning import Layout, plan_batch
from node.pipeline.passes.forwarder import Uplink
from node.pipeline.passes.messages import NOTICE_PROTOCOL, TASK_PROTOCOL, Notice, Reply, Task
from node.pipeline.passes.microbatches import MAX_WAITING, MicrobatchLostError
from node.pipeline.passes.server import TASKS_PER_MICROBATCH
from protocol.errors import StreamClosedError
from protocol.simulated.virtual_time import run_virtual
from protocol.wire.messages import read_message, write_message
from tests.model.data.packed import as_batch, conversations, loss_of_each_alone
from tests.model.shapes import run_path
from tests.node.pipeline.records import RUN
from tests.node.pipeline.stages import (
    CONFIG,
    FORWARD,
    SEQUENCES,
    STEP_S,
    TOKENS,
    Pipeline,
    StagePeer,
    full_model,
    microbatches,
    whole_gradients,
)
from tests.protocol.samples import Log, offenders, virtual

GRADIENT_BYTES = 4 * SEQUENCES * TOKENS * CONFIG.hidden_size
PAYLOAD_BYTES = GRADIENT_BYTES + 4 * SEQUENCES * (TOKENS + 1)


def task(
    pipeline: Pipeline, kind: str, *path: StagePeer, position: int = 1, payload_bytes: int = PAYLOAD_BYTES
) -> Task:
    """A task for the peer at `position` of the path."""
    return Task(
        run=RUN,
        iteration=0,
        microbatch=1,
        kind=kind,  # type: ignore[arg-type]
        path=[peer.peer for peer in path],
        position=position,
        payload_bytes=payload_bytes,
    )


@pytest.mark.parametrize("num_stages", [2, 6])
@virtual
async def test_without_skips_gradients_are_those_of_the_unsplit_model(num_stages: int) -> None:
    async with Pipeline(num_stages) as pipeline:
        losses = await pipeline.train(*[pipeline.path(*range(num_stages))] * 5)
        expected_loss, expected = whole_gradients(5)
        assert sum(losses) / 5 == pytest.approx(expected_loss, abs=1e-5)
        found = pipeline.gradients()
        assert found.keys() == expected.keys()
        assert max(float((found[name] - expected[name]).abs().max()) for name in expected) < 1e-5


@pytest.mark.parametrize(("codec", "tolerance"), [("bf16", 0.02), ("q4", 0.35)])
@virtual
async def test_with_activations_in_fewer_bits_the_gradients_differ_only_a_little(codec: str, tolerance: float) -> None:
    async with Pipeline(4, codec=codec) as pipeline:
        await pipeline.train(*[pipeline.path(0, 1, 2, 3)] * 3)
        _, expected = whole_gradients(3)
        found = pipeline.gradients()
        error, size = (
            torch.stack([tensor.square().sum() for tensor in values]).sum().sqrt()
            for values in ([found[name] - expected[name] for name in expected], expected.values())
        )
        assert 0.0 < float(error / size) < tolerance


@pytest.mark.parametrize("is_repeated", [False, True])
@virtual
async def test_packed_conversations_stay_apart_in_all_stages_and_in_a_repeated_pass(is_repeated: bool) -> None:
    chats = conversations(9, 8, 7, 5, 3)
    whole = full_model()
    expected = loss_of_each_alone(whole.logits, chats)
    torch.autograd.backward([expected])
    async with Pipeline(3, replicas=2) as pipeline:
        victim = pipeline.at(1)
        victim.compute.stalls[FORWARD] = 60.0 * is_repeated
        training = asyncio.create_task(
            pipeline.at(0).server.train(as_batch(chats, TOKENS), path=pipeline.path(0, 1, 2))
        )
        if is_repeated:
            await victim.compute.begins(FORWARD)
            pipeline.network.crash(victim.peer)
        assert await training == pytest.approx(expected.item(), abs=1e-5)
        for peer in (pipeline.at(0), pipeline.at(1, is_repeated), pipeline.at(2)):
            assert peer.worker.end_iteration()
            for name, parameter in peer.worker.stage.named_parameters():
                torch.testing.assert_close(parameter.grad, whole.get_parameter(name).grad)


@pytest.mark.parametrize("stages", [(0, 2), (0, 2, 3), (0, 1, 3)])
@virtual
async def test_a_path_may_skip_stages(stages: tuple[int, ...]) -> None:
    async with Pipeline(4) as pipeline:
        (loss,) = await pipeline.train(pipeline.path(*stages))
        expected = run_path([pipeline.at(stage).worker.stage for stage in stages], microbatches(1)[0])
        assert loss == pytest.approx(expected.item(), abs=1e-6)
        assert pipeline.counted() == [int(stage in stages) for stage in range(4)]
        assert list(pipeline.at(0).server.paths) == [pipeline.path(*stages)]


def test_sending_to_the_next_peer_takes_one_latency_and_not_a_round_trip() -> None:
    async def story(latency_s: float) -> float:
        async with Pipeline(3, latency_s=latency_s, hop_timeout_s=100.0) as pipeline:
            await pipeline.train(pipeline.path(0, 1, 2))
            return asyncio.get_running_loop().time()

    opening, sending = 2, 1  # latencies; no confirmation adds to the total time
    latencies = 6 * (opening + sending)
    assert run_virtual(story(2.0)) - run_virtual(story(1.0)) == pytest.approx(latencies)


@pytest.mark.parametrize("value", [float("nan"), float("inf"), 1e30])
@pytest.mark.expects_warning("broke the protocol /llm-node/stage")
@virtual
async def test_activations_with_impossible_values_are_refused_and_count_as_violations(
    value: float, caplog: Log
) -> None:
    async with Pipeline(3) as pipeline:
        with torch.no_grad():
            pipeline.at(1).worker.stage.layers[0].get_parameter("mlp.down_proj.weight").fill_(value)
        (loss,) = await pipeline.train(pipeline.path(0, 1, 2))
        assert isinstance(loss, float | MicrobatchLostError)
        assert pipeline.at(1).peer in offenders(caplog)
        honest = [p.grad for stage in (0, 2) for p in pipeline.at(stage).worker.stage.parameters()]
        assert all(bool(torch.isfinite(tensor).all()) for tensor in honest if tensor is not None)


@pytest.mark.parametrize("num_bytes", [1, 1 << 30])
@pytest.mark.expects_warning("broke the protocol /llm-node/stage")
@virtual
async def test_a_payload_of_the_wrong_size_is_refused_and_counts_as_a_violation(num_bytes: int, caplog: Log) -> None:
    async with Pipeline(2) as pipeline:
        liar, other = pipeline.at(0), pipeline.at(1)
        async with await liar.transport.open(other.peer, TASK_PROTOCOL) as stream:
            await write_message(stream, task(pipeline, "forward", liar, other, payload_bytes=num_bytes))
            with pytest.raises(StreamClosedError):
                await read_message(stream, Reply)
        assert offenders(caplog) == [liar.peer]
        assert pipeline.counted() == [0, 0]


@virtual
async def test_another_peer_cannot_cancel_a_microbatch_by_guessing_its_number() -> None:
    async with Pipeline(3) as pipeline:
        pipeline.at(1).compute.stalls[FORWARD] = 2.0
        training = asyncio.create_task(pipeline.train(*[pipeline.path(0, 1)] * 2))
        await asyncio.sleep(1.0)
        for number in range(20):
            async with await pipeline.at(2).transport.open(pipeline.at(0).peer, NOTICE_PROTOCOL) as stream:
                await write_message(stream, Notice(run=RUN, iteration=0, kind="lost", microbatch=number))
        assert all(isinstance(loss, float) for loss in await training)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("without_tree", [None, 0, 1])
@virtual
async def test_stages_compute_a_common_prompt_once_and_weigh_all_targets_equally(without_tree: int | None) -> None:
    """A stage on a GPU without FlashAttention computes all tokens."""
    groups = [conversations(5) * 6, conversations(9, 8, 7, 5, 3)]
    whole = full_model()
    expected = loss_of_each_alone(whole.logits, [*groups[0], *groups[1]])
    torch.autograd.backward([expected])
    async with Pipeline(3) as pipeline:
        if without_tree is not None:
            vars(pipeline.at(without_tree).worker.stage)["plan"] = lambda tokens: plan_batch(tokens, Layout())
        shapes: list[torch.Size] = []
        pipeline.at(2).worker.stage.layers[0].register_forward_pre_hook(lambda _, args: shapes.append(args[0].shape))
        for chats in groups:
            await pipeline.at(0).server.train(as_batch(chats, TOKENS), path=pipeline.path(0, 1, 2))
        assert shapes[0][:2] == (1, 8)
        torch.testing.assert_close(
            pipeline.gradients(), {name: parameter.grad for name, parameter in whole.named_parameters()}
        )
        assert [peer.worker.mean_loss for peer in pipeline.peers] == pytest.approx([expected.item()] * 3)


def test_latency_does_not_add_up_over_the_microbatches() -> None:
    async def story(count: int) -> float:
        async with Pipeline(2, latency_s=5.0, hop_timeout_s=100.0) as pipeline:
            with mock.patch.object(Uplink, "note_arrival"):  # so that no payload waits for the uplink
                await pipeline.train(*[pipeline.path(0, 1)] * count)
            return asyncio.get_running_loop().time()

    assert run_virtual(story(4)) - run_virtual(story(1)) == pytest.approx(3 * STEP_S)


@virtual
async def test_within_a_machine_nothing_is_rounded_or_waits_for_the_uplink() -> None:
    async with Pipeline(3, replicas=2, codec="q4") as pipeline:
        remote = pipeline.at(1, 1).peer
        pipeline.put_on_one_machine(*map(pipeline.at, range(3)))
        with mock.patch.multiple(pipeline.at(0).uplink, acquire=None, note_arrival=None):
            await pipeline.train(
                pipeline.stages.path(pipeline.at(0).peer, order=range(pipeline.stages.num_stages), seed=0)
            )
        assert all(
            remote
            not in pipeline.stages.path(pipeline.at(0).peer, order=range(pipeline.stages.num_stages), seed=number)
            for number in range(3)
        )
        torch.testing.assert_close(pipeline.gradients(), whole_gradients(1)[1])


@pytest.mark.parametrize("local", [0, 1])
@virtual
async def test_a_substitute_gets_the_format_that_suits_its_own_machine(local: int) -> None:
    async with Pipeline(3, replicas=2, codec="q4") as pipeline:
        pipeline.put_on_one_machine(pipeline.at(0), pipeline.at(1, local), pipeline.at(2))
        pipeline.at(1).compute.stalls[FORWARD] = 60.0
        (loss,) = await pipeline.train(pipeline.path(0, 1, 2))
        assert pipeline.counted() == [1, 1, 1]
        assert (loss == pytest.approx(whole_gradients(1)[0], abs=2e-6)) == local


@virtual
async def test_another_machine_may_not_send_the_larger_local_format() -> None:
    async with Pipeline(2, codec="q4") as pipeline:
        liar, other = pipeline.peers
        async with await liar.transport.open(other.peer, TASK_PROTOCOL) as stream:
            await write_message(stream, task(pipeline, "forward", liar, other).model_copy(update={"is_local": True}))
            assert (await read_message(stream, Reply)).reason == "not-for-me"


@virtual
async def test_tasks_for_another_run_or_another_peer_are_refused() -> None:
    async with Pipeline(2) as pipeline:
        origin, other = pipeline.peers
        valid = task(pipeline, "forward", origin, other)
        refusal = other.server.microbatches.refusal
        assert await refusal(valid, origin.peer) is None
        assert await refusal(valid.model_copy(update={"run": "ee" * 32}), origin.peer) == "wrong-run"
        assert await refusal(valid.model_copy(update={"position": 2}), origin.peer) is not None


@virtual
async def test_a_notice_of_another_run_is_ignored() -> None:
    async with Pipeline(2) as pipeline:
        origin, other = pipeline.peers
        async with await origin.transport.open(other.peer, NOTICE_PROTOCOL) as stream:
            await write_message(stream, Notice(run="ee" * 32, iteration=1, kind="end"))
        await asyncio.sleep(1.0)
        other.server.microbatches.begin()
        assert other.server.microbatches.iteration == 1


@virtual
async def test_a_microbatch_is_lost_if_no_other_stage_is_left() -> None:
    async with Pipeline(2) as pipeline:
        assert isinstance((await pipeline.train(pipeline.path(0)))[0], MicrobatchLostError)


@virtual
async def test_a_sender_cannot_pile_up_payloads_by_dropping_their_microbatches() -> None:
    async with Pipeline(2, slots=1) as pipeline:
        liar, other = pipeline.at(0), pipeline.at(1)
        streams = []
        for _ in range(TASKS_PER_MICROBATCH * (1 + MAX_WAITING) + 1):
            streams.append(await liar.transport.open(other.peer, TASK_PROTOCOL))
            await write_message(streams[-1], task(pipeline, "forward", liar, other))
            async with await liar.transport.open(other.peer, NOTICE_PROTOCOL) as stream:
                await write_message(stream, Notice(run=RUN, iteration=0, kind="dropped", microbatch=1))
        assert await read_message(streams[-1], Reply) == Reply(ok=False, reason="full")


@virtual
async def test_a_sender_cannot_make_a_run_on_plain_text_build_a_mask() -> None:
    async with Pipeline(2, has_conversations=False) as pipeline:
        stage = pipeline.at(1).worker.stage
        with mock.patch.object(stage, "forward_batch", wraps=stage.forward_batch) as forward:
            await pipeline.at(0).server.train(as_batch(conversations(9, 8, 7, 5, 3), TOKENS), path=pipeline.path(0, 1))
        assert forward.call_args.args[1].min() >= 0
