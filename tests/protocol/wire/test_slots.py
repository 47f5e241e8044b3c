"""One invitation gets only a part of the slots."""

import asyncio

import pytest

from protocol.identity import PeerId
from protocol.wire.slots import MAX_GUESTS_PER_PEER, Guests, Member, Slots
from tests.protocol.samples import virtual

FRIENDS = Member(invitation="friends", is_trusted=True)


def fill(slots: Slots, member: Member) -> int:
    return sum(slots.take(f"{member.invitation} {number}", member) for number in range(200))


def test_public_invitations_leave_half_of_the_slots_to_trusted_ones() -> None:
    slots = Slots(per_peer=2, in_total=100)
    assert [fill(slots, Member(invitation=name, is_trusted=False)) for name in "abc"] == [25, 25, 0]
    assert fill(slots, FRIENDS) == 50


def test_a_trusted_invitation_leaves_slots_to_other_ones() -> None:
    slots = Slots(per_peer=2, in_total=100)
    assert fill(slots, FRIENDS) == 75
    assert fill(slots, Member(invitation="family", is_trusted=True)) == 25


def test_a_released_slot_can_be_taken_again() -> None:
    slots = Slots(per_peer=2, in_total=100)
    assert [slots.take("a", FRIENDS) for _ in range(3)] == [True, True, False]
    slots.release("a", FRIENDS)
    assert [slots.take("a", FRIENDS) for _ in range(2)] == [True, False]


@virtual
async def test_a_guest_with_too_many_streams_loses_its_own_oldest_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.wire.slots._MAX_REMEMBERED", 1)
    guests = Guests()

    async def visit(peer: str) -> None:
        async with guests.visit(PeerId(peer)):
            await asyncio.sleep(1.0)

    visits = map(visit, ["modest", *["greedy"] * (MAX_GUESTS_PER_PEER + 1)])
    modest, oldest, *later = await asyncio.gather(*visits, return_exceptions=True)
    assert isinstance(oldest, TimeoutError)
    assert not any([modest, *later])
