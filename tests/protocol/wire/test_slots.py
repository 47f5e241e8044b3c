"""One invitation gets only a part of the slots."""

import asyncio

import pytest

from protocol.identity import PeerId
from protocol.wire.slots import MAX_GUESTS_PER_PEER, Guests, Member, Slots
from tests.protocol.samples import virtual

FRIENDS = Member(invitation="friends", is_trusted=True)


def fill(slots: Slots, member: Member) -> int:
    return sum(slots.take(f"{member.invitation} {number}", member) for number in range(200))


def test_one_public_invitation_gets_most_slots_and_all_leave_a_quarter() -> None:
    slots = Slots(per_peer=2, in_total=100)
    assert [fill(slots, Member(invitation=name, is_trusted=False)) for name in "abc"] == [57, 14, 3]
    assert sum(fill(slots, Member(invitation=name, is_trusted=False)) for name in "defg") == 1
    assert fill(slots, FRIENDS) == 19


def test_a_trusted_invitation_leaves_slots_to_other_ones() -> None:
    slots = Slots(per_peer=2, in_total=100)
    assert fill(slots, FRIENDS) == 75
    assert fill(slots, Member(invitation="family", is_trusted=True)) == 19


def test_under_pressure_the_slots_of_the_largest_user_go_to_the_others() -> None:
    slots = Slots(per_peer=2, in_total=100)
    crowd = Member(invitation="crowd", is_trusted=False)
    fill(slots, crowd)
    fill(slots, FRIENDS)
    slots.release("crowd 0", crowd)
    slots.release("crowd 1", crowd)
    assert not slots.take("crowd 0", crowd)
    assert slots.take("friend", FRIENDS)


def test_a_released_slot_can_be_taken_again() -> None:
    slots = Slots(per_peer=2, in_total=100)
    assert [slots.take("a", FRIENDS) for _ in range(3)] == [True, True, False]
    slots.release("a", FRIENDS)
    assert [slots.take("a", FRIENDS) for _ in range(2)] == [True, False]


@virtual
async def test_a_guest_with_too_many_streams_loses_its_own_oldest_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.helpers.bounded_table.MAX_REMEMBERED_PEERS", 1)
    guests = Guests()

    async def visit(peer: str) -> None:
        async with guests.visit(PeerId(peer)):
            await asyncio.sleep(1.0)

    visits = map(visit, ["modest", *["greedy"] * (MAX_GUESTS_PER_PEER + 1)])
    modest, oldest, *later = await asyncio.gather(*visits, return_exceptions=True)
    assert isinstance(oldest, TimeoutError)
    assert not any([modest, *later])
