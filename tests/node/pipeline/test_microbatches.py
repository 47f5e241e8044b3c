"""Microbatches pass through real stages, also when peers fail, are slow or send wrong messages."""

import asyncio

import pytest
import torch

from node.pipeline.messages import NOTICE_PROTOCOL, TASK_PROTOCOL, Notice, Reply, Task
from node.pipeline.microbatches import MAX_LEAD, MicrobatchLostError, Scheduler
from node.pipeline.routing import Holder
from protocol.errors import StreamClosedError
from protocol.simulated.network import LinkSpec, run_virtual
from protocol.transport import Stream
from protocol.wire import read_message, write_bulk, write_message
from tests.model.shapes import run_path
from tests.node.pipeline.stages import (
    BACKWARD,
    CONFIG,
    FORWARD,
    LOSS,
    RUN,
    SEQUENCES,
    TOKENS,
    Pipeline,
    StagePeer,
    microbatches,
    whole_gradients,
)
from tests.protocol.samples import Log, offenders, set_link, virtual

PAYLOAD_BYTES = 4 * SEQUENCES * TOKENS * CONFIG.hidden_size


def task(
    pipeline: Pipeline, kind: str, *path: StagePeer, position: int = 1, payload_bytes: int = PAYLOAD_BYTES
) -> Task:
    """A task for the peer at `position` of the path."""
    return Task(
        run=RUN,
        iteration=0,
        microbatch=1,
        kind=kind,  # type: ignore[arg-type]
        path=[each.peer for each in path],
        position=position,
        payload_bytes=payload_bytes,
    )


# ---- without failures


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


@pytest.mark.parametrize(("codec", "tolerance"), [("bf16", 0.02), ("q8", 0.04)])
@virtual
async def test_with_activations_in_fewer_bits_the_gradients_differ_only_a_little(codec: str, tolerance: float) -> None:
    async with Pipeline(4, codec=codec) as pipeline:
        await pipeline.train(*[pipeline.path(0, 1, 2, 3)] * 3)
        _, expected = whole_gradients(3)
        found = pipeline.gradients()
        error, size = (
            torch.stack([each.square().sum() for each in values]).sum().sqrt()
            for values in ([found[name] - expected[name] for name in expected], expected.values())
        )
        assert 0.0 < float(error / size) < tolerance


@pytest.mark.parametrize("stages", [(0, 2), (0, 2, 1), (0, 1, 3)])
@virtual
async def test_a_path_may_skip_stages_and_swap_neighbouring_ones(stages: tuple[int, ...]) -> None:
    async with Pipeline(4) as pipeline:
        (loss,) = await pipeline.train(pipeline.path(*stages))
        expected = run_path([pipeline.at(stage).worker.stage for stage in stages], microbatches(1)[0])
        assert loss == pytest.approx(expected.item(), abs=1e-6)
        assert pipeline.counted() == [int(stage in stages) for stage in range(4)]


def test_sending_to_the_next_peer_takes_one_latency_and_not_a_round_trip() -> None:
    async def story(latency_s: float) -> float:
        async with Pipeline(3, latency_s=latency_s, hop_timeout_s=100.0) as pipeline:
            await pipeline.train(pipeline.path(0, 1, 2))
            return asyncio.get_running_loop().time()

    opening, sending, confirming = 2, 1, 2  # latencies; only the last confirmation adds to the total time
    latencies = 6 * (opening + sending) + confirming
    assert run_virtual(story(2.0)) - run_virtual(story(1.0)) == pytest.approx(latencies)


@virtual
async def test_a_busy_peer_is_not_skipped() -> None:
    async with Pipeline(3, slots=1, hop_timeout_s=30.0) as pipeline:
        losses = await pipeline.train(*[pipeline.path(0, 1, 2)] * 8)
        assert all(isinstance(loss, float) for loss in losses)
        assert pipeline.counted() == [8, 8, 8]


@virtual
async def test_tasks_of_a_new_peer_wait_until_its_record_is_read() -> None:
    async with Pipeline(3) as pipeline:
        known = {each.peer: Holder(stage=each.stage) for each in pipeline.peers}
        pipeline.stages.update({peer: holder for peer, holder in known.items() if holder.stage > 0})
        training = asyncio.create_task(pipeline.train(pipeline.path(0, 1, 2)))
        await asyncio.sleep(3.0)
        pipeline.stages.update(known)
        for each in pipeline.peers:
            each.server.microbatches.wake_waiting()
        await training
        assert pipeline.counted() == [1, 1, 1]


@virtual
async def test_a_peer_holds_only_a_limited_number_of_microbatches_of_each_origin() -> None:
    async with Pipeline(3, per_origin=2) as pipeline:
        pipeline.at(1).compute.stalls[FORWARD] = 3.0
        await pipeline.train(*[pipeline.path(0, 1, 2)] * 4)
        assert pipeline.counted() == [4, 2, 4], "the other two microbatches must skip stage 1"


@virtual
async def test_tasks_are_computed_in_order_of_arrival_but_forward_passes_wait_for_a_slot() -> None:
    scheduler, served = Scheduler(1), list[str]()

    async def serve(name: str) -> None:
        async with scheduler.turn(takes_slot=name.startswith("forward")):
            served.append(name)
            await asyncio.sleep(1.0)

    names = ("forward 1", "forward 2", "loss", "cancelled", "backward")
    tasks = {name: asyncio.create_task(serve(name)) for name in names}
    await asyncio.sleep(0.5)
    tasks["cancelled"].cancel()
    await asyncio.sleep(9.0)
    assert served == ["forward 1", "loss", "backward"]
    scheduler.free_slot()
    await asyncio.sleep(0.5)
    tasks["forward 3"] = asyncio.create_task(serve("forward 3"))
    tasks["forward 2"].cancel()
    await asyncio.sleep(9.0)
    assert served[3:] == ["forward 2"], "a forward pass that was cancelled after its start must keep its slot"
    assert scheduler.free_slots == 0
    tasks["forward 3"].cancel()


# ---- peers that fail


@pytest.mark.parametrize("what", [FORWARD, BACKWARD])
@pytest.mark.parametrize("how", ["crash", "freeze"])
@pytest.mark.parametrize("stage", [1, 2])
@virtual
async def test_another_replica_replaces_a_crashed_or_frozen_peer_and_no_microbatch_counts_twice(
    what: str, how: str, stage: int
) -> None:
    async with Pipeline(3, replicas=2) as pipeline:
        victim = pipeline.at(stage)
        victim.compute.stalls[what] = 60.0
        training = asyncio.create_task(pipeline.train(*[pipeline.path(0, 1, 2)] * 3))
        if how == "crash":
            await victim.compute.begins(what)
            pipeline.network.crash(victim.peer)
        losses = await training
        assert asyncio.get_running_loop().time() < 50.0
        assert all(isinstance(loss, float) for loss in losses), losses
        await asyncio.sleep(100.0)  # the frozen peer continues, but its result must not count
        assert pipeline.counted() == [3, 3, 3]
        assert pipeline.at(stage, 1).worker.num_tokens > 0


@virtual
async def test_a_stage_whose_only_peer_has_crashed_is_skipped() -> None:
    async with Pipeline(4) as pipeline:
        pipeline.network.crash(pipeline.at(2).peer)
        (loss,) = await pipeline.train(pipeline.path(0, 1, 2, 3))
        stages = [pipeline.at(stage).worker.stage for stage in (0, 1, 3)]
        assert loss == pytest.approx(run_path(stages, microbatches(1)[0]).item(), abs=1e-6)


@virtual
async def test_a_microbatch_that_no_peer_accepts_is_lost_and_counts_in_no_stage() -> None:
    async with Pipeline(2) as pipeline:
        pipeline.network.crash(pipeline.at(1).peer)
        (loss,) = await pipeline.train(pipeline.path(0, 1))
        assert isinstance(loss, MicrobatchLostError)
        assert pipeline.counted() == [0, 0]


@virtual
async def test_a_microbatch_whose_gradient_no_peer_accepts_is_soon_reported_as_lost() -> None:
    async with Pipeline(3) as pipeline:
        victim = pipeline.at(1)
        victim.compute.stalls[BACKWARD] = 60.0
        training = asyncio.create_task(pipeline.train(pipeline.path(0, 1, 2)))
        await victim.compute.begins(BACKWARD)
        pipeline.network.crash(victim.peer)
        assert isinstance((await training)[0], MicrobatchLostError)
        assert asyncio.get_running_loop().time() < 10.0
        assert pipeline.counted() == [0, 0, 1]


@pytest.mark.parametrize("stages", [(1, 2), (2, 0)])
@virtual
async def test_microbatches_avoid_a_broken_link(stages: tuple[int, int]) -> None:
    """The peer before the link chooses another replica. If the link leads back to the origin, the peer before that one
    does."""
    async with Pipeline(3, replicas=2) as pipeline:
        one, other = (pipeline.at(stage).peer for stage in stages)
        set_link(pipeline.network, one, other, LinkSpec(latency_s=1e6))
        losses = await pipeline.train(*[pipeline.path(0, 1, 2)] * 2)
        assert all(isinstance(loss, float) for loss in losses), losses
        assert pipeline.counted() == [2, 2, 2]


@virtual
async def test_a_peer_that_waits_for_a_late_peer_is_not_replaced_itself() -> None:
    """Stage 1 waits as long for stage 2 as stage 0 waits for stage 1. Meanwhile it tells stage 0 that it is still
    trying."""
    async with Pipeline(3, replicas=2) as pipeline:
        for each in pipeline.peers:
            if each is not pipeline.at(2):  # this peer stays an iteration behind
                each.server.microbatches.begin()
        (loss,) = await pipeline.train(pipeline.path(0, 1, 2))
        assert isinstance(loss, float)
        visited = [pipeline.at(stage, number).worker.num_tokens > 0 for stage in (1, 2) for number in (0, 1)]
        assert visited == [True, False, False, True]


@virtual
async def test_a_slow_peer_that_finishes_after_all_ends_the_search_for_another_one() -> None:
    async with Pipeline(3, replicas=2) as pipeline:
        pipeline.at(1, 0).compute.stalls[FORWARD] = 5.5  # the limit is 5 s
        pipeline.at(1, 1).compute.stalls[FORWARD] = 1000.0
        assert isinstance((await pipeline.train(pipeline.path(0, 1, 2)))[0], float)
        assert asyncio.get_running_loop().time() < 9.0
        assert pipeline.counted() == [1, 1, 1]


@virtual
async def test_a_peer_that_timed_out_is_tried_last_for_a_while() -> None:
    async with Pipeline(2, replicas=2) as pipeline:
        loop, silent, seconds = asyncio.get_running_loop(), pipeline.at(1), list[float]()
        silent.compute.stalls[FORWARD] = 8.0
        for pause_s in (0.0, 0.0, 25.0, 0.0):
            started_s = loop.time()
            await pipeline.train(pipeline.path(0, 1))
            seconds.append(loop.time() - started_s)
            await asyncio.sleep(pause_s)
        assert seconds[0] > 5.0
        assert max(seconds[1:]) < 1.5
        assert silent.worker.num_tokens == SEQUENCES * TOKENS, "only the last microbatch may count at this peer"


@virtual
async def test_a_stream_stays_open_until_the_other_side_has_read_the_last_message() -> None:
    """If a stream is closed right after a write, p2pd may lose the written data."""
    is_open: list[bool] = []

    async def serve(stream: Stream) -> None:
        await read_message(stream, Notice)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(1.0):
                await stream.read_exactly(1)
        is_open.append(True)

    async with Pipeline(2) as pipeline:
        pipeline.at(1).transport.handle(NOTICE_PROTOCOL, serve)
        await pipeline.at(0).server.announce_end([pipeline.at(1).peer])
    assert is_open == [True]


# ---- malicious peers


@pytest.mark.parametrize("value", [float("nan"), float("inf"), 1e30])
@virtual
async def test_activations_with_impossible_values_are_refused_and_count_as_violations(
    value: float, caplog: Log
) -> None:
    async with Pipeline(3) as pipeline:
        with torch.no_grad():
            pipeline.at(1).worker.stage.get_parameter("model.layers.2.mlp.down_proj.weight").fill_(value)
        (loss,) = await pipeline.train(pipeline.path(0, 1, 2))
        assert isinstance(loss, float | MicrobatchLostError)
        assert pipeline.at(1).peer in offenders(caplog)
        honest = [p.grad for stage in (0, 2) for p in pipeline.at(stage).worker.stage.parameters()]
        assert all(bool(torch.isfinite(each).all()) for each in honest if each is not None)


@pytest.mark.parametrize("num_bytes", [1, 1 << 30])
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
async def test_a_missing_input_does_not_count_as_a_violation(caplog: Log) -> None:
    """The peer that had it may have ended the iteration already."""
    async with Pipeline(3, replicas=2) as pipeline:
        holder, replica = pipeline.at(2), pipeline.at(1, 1)
        async with await holder.transport.open(replica.peer, TASK_PROTOCOL) as stream:
            await write_message(stream, task(pipeline, "again", pipeline.at(0), replica, holder))
            await write_bulk(stream, bytes(PAYLOAD_BYTES))
            assert (await read_message(stream, Reply)).ok
            with pytest.raises(StreamClosedError):
                await read_message(stream, Reply)
        assert not offenders(caplog)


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


# ---- iterations


@pytest.mark.parametrize(("stage", "what"), [(0, LOSS), (1, BACKWARD), (1, "commit"), (0, BACKWARD), (2, FORWARD)])
@virtual
async def test_if_an_iteration_ends_during_a_pass_its_microbatches_are_dropped(stage: int, what: str) -> None:
    async with Pipeline(3, slots=2) as pipeline:
        pipeline.at(stage).compute.stalls[what] = 4.0
        training = asyncio.create_task(pipeline.train(*[pipeline.path(0, 1, 2)] * 4))
        await pipeline.at(stage).compute.begins(what)
        for each in pipeline.peers:
            each.server.microbatches.begin()
            each.worker.clear()
        assert any(isinstance(loss, MicrobatchLostError) for loss in await training)
        await asyncio.sleep(100.0)
        assert pipeline.counted() == [0, 0, 0]
        assert [each.transport.incoming.num_bugs for each in pipeline.peers] == [0, 0, 0]
        assert all(isinstance(loss, float) for loss in await pipeline.train(*[pipeline.path(0, 1, 2)] * 4))
        assert not any(each.server.microbatches._held for each in pipeline.peers)


@pytest.mark.parametrize(("stage", "what"), [(1, "commit"), (2, FORWARD)])
@virtual
async def test_a_peer_that_drops_a_microbatch_notifies_the_origin(stage: int, what: str) -> None:
    """Stage 1 ends its iteration before the others, when no other peer is waiting for its answer any more."""
    async with Pipeline(3, replicas=2) as pipeline:
        pipeline.at(stage).compute.stalls[what] = 8.0
        training = asyncio.create_task(pipeline.train(pipeline.path(0, 1, 2)))
        await pipeline.at(stage).compute.begins(what)
        await asyncio.sleep(1.0)
        pipeline.at(1).server.microbatches.begin()
        assert isinstance((await training)[0], MicrobatchLostError)
        assert asyncio.get_running_loop().time() < 12.0
        assert pipeline.counted()[:2] == [0, 0]


@virtual
async def test_tasks_of_the_next_iteration_wait_and_those_of_the_last_one_are_refused() -> None:
    async with Pipeline(2) as pipeline:
        origin, other = (pipeline.at(stage).server.microbatches for stage in (0, 1))
        origin.begin()
        training = asyncio.create_task(pipeline.train(pipeline.path(0, 1)))
        await asyncio.sleep(2.0)
        assert not training.done()
        other.begin()
        assert isinstance((await training)[0], float)
        other.begin()
        assert isinstance((await pipeline.train(pipeline.path(0, 1)))[0], MicrobatchLostError)


@virtual
async def test_an_iteration_ends_when_every_origin_has_ended_it_or_has_left() -> None:
    async with Pipeline(2, replicas=3) as pipeline:
        origins, all_peers = [pipeline.at(0, number) for number in range(3)], [each.peer for each in pipeline.peers]
        awaited = {each.peer for each in origins}
        waiting = asyncio.create_task(pipeline.at(1).server.microbatches.wait_for_end(lambda: sorted(awaited)))
        await origins[0].server.announce_end(all_peers)
        await origins[1].server.announce_end(all_peers)
        await asyncio.sleep(1.0)
        assert not waiting.done()
        awaited.add(pipeline.at(1, 1).peer)  # an origin that joined later, which must not be waited for
        awaited.remove(origins[2].peer)
        pipeline.at(1).server.microbatches.wake_waiting()
        assert await asyncio.wait_for(waiting, 1.0) is True


@pytest.mark.parametrize("lead", [2, 10**9])
@virtual
async def test_one_of_several_origins_cannot_change_the_iteration_number(lead: int) -> None:
    async with Pipeline(2, replicas=3) as pipeline:
        here, liar = pipeline.at(1).server.microbatches, pipeline.at(0)
        async with await liar.transport.open(pipeline.at(1).peer, NOTICE_PROTOCOL) as stream:
            await write_message(stream, Notice(run=RUN, iteration=lead, kind="end"))
        await asyncio.sleep(1.0)
        here.note_end(pipeline.at(0, 1).peer, 0)
        here.begin()
        assert here.iteration == 1


@pytest.mark.parametrize(("lead", "following"), [(MAX_LEAD, MAX_LEAD + 1), (MAX_LEAD + 1, 1)])
@virtual
async def test_a_single_origin_can_advance_the_iteration_number_by_a_limited_amount(lead: int, following: int) -> None:
    """With a second origin, it no longer can."""
    async with Pipeline(2, replicas=2) as pipeline:
        here = pipeline.at(1).server.microbatches
        here.note_end(pipeline.at(0).peer, lead)
        here.begin()
        assert here.iteration == following
        here.note_end(pipeline.at(0, 1).peer, here.iteration)
        here.note_end(pipeline.at(0).peer, here.iteration + 1000)
        here.begin()
        assert here.iteration == following + 1


@virtual
async def test_an_origin_that_was_suspended_continues_with_the_iteration_of_the_others() -> None:
    async with Pipeline(2, replicas=3) as pipeline:
        own, *others = (pipeline.at(0, number) for number in range(3))
        own.server.microbatches.note_end(own.peer, 0)
        for other in others:
            own.server.microbatches.note_end(other.peer, 99)
        own.server.microbatches.begin()
        assert own.server.microbatches.iteration == 100


@virtual
async def test_a_peer_that_has_fallen_behind_continues_with_the_iteration_of_most_origins() -> None:
    async with Pipeline(2, replicas=3) as pipeline:
        here, origins = pipeline.at(1).server.microbatches, [pipeline.at(0, number).peer for number in range(3)]
        waiting = asyncio.create_task(here.wait_for_end(lambda: origins))
        await asyncio.sleep(1.0)
        here.note_end(origins[0], 7)
        here.note_end(origins[1], 8)
        assert await asyncio.wait_for(waiting, 1.0) is False
        here.begin()
        assert here.iteration == 8
