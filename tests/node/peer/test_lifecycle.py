"""The states of a peer, and what a change of state does to its training."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from node.peer.lifecycle import TRANSITIONS, Lifecycle, PeerState, Trigger
from protocol.errors import UserError
from tests.node.swarm.samples import announcement
from tests.protocol.samples import virtual


def after(*triggers: Trigger) -> Lifecycle:
    """A peer that has begun to train, after these triggers."""
    lifecycle = Lifecycle(announcement())
    assert all(lifecycle.advance(trigger) for trigger in (Trigger.WEIGHTS_LOADED, *triggers))
    return lifecycle


def test_the_owner_can_stop_a_peer_in_every_state() -> None:
    for state in PeerState:
        assert TRANSITIONS[state, Trigger.OWNER_STOPPED] is PeerState.LEAVING


@pytest.mark.parametrize("before", [Trigger.LAST_ROUND_DONE, Trigger.OWNER_STOPPED])
@pytest.mark.parametrize("trigger", [Trigger.NEW_RUN_FOUND, Trigger.FELL_BEHIND])
def test_a_peer_that_finishes_or_leaves_does_not_go_on_elsewhere(before: Trigger, trigger: Trigger) -> None:
    assert not after(before).advance(trigger)


@pytest.mark.parametrize(
    ("trigger", "announced"),
    [(Trigger.OWNER_STOPPED, "leaving"), (Trigger.NEW_RUN_FOUND, "leaving"), (Trigger.FELL_BEHIND, "joining")],
)
@virtual
async def test_training_is_cancelled_when_the_state_changes(trigger: Trigger, announced: str) -> None:
    own = announcement()
    lifecycle = Lifecycle(own)
    lifecycle.advance(Trigger.WEIGHTS_LOADED)
    loop = asyncio.get_running_loop()
    started_s = loop.time()
    loop.call_later(5.0, lifecycle.advance, trigger)
    await lifecycle.work(lambda: asyncio.sleep(100.0))
    assert loop.time() - started_s == pytest.approx(5.0)
    assert own.record([]).state == announced


@virtual
async def test_an_error_in_training_is_passed_on() -> None:
    async def fail() -> None:
        raise UserError("too little memory")

    lifecycle = after()
    with pytest.raises(UserError):
        await lifecycle.work(fail)
    assert lifecycle.state is PeerState.FAILED


@virtual
async def test_a_peer_that_has_just_done_its_rounds_leaves_instead_of_moving() -> None:
    lifecycle = after()

    async def train() -> None:
        asyncio.get_running_loop().call_soon(lifecycle.advance, Trigger.FELL_BEHIND)

    await lifecycle.work(train)
    assert lifecycle.state is PeerState.LEAVING


@virtual
async def test_a_timeout_while_joining_is_passed_on() -> None:
    with pytest.raises(TimeoutError):
        async with Lifecycle(announcement()).joining():
            raise TimeoutError


@virtual
async def test_a_stopped_peer_does_not_begin_to_train() -> None:
    await after(Trigger.OWNER_STOPPED).work(train := AsyncMock())
    train.assert_not_called()
