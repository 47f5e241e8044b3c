"""A peer's exchanges with partners that stall."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from averaging.rule.slice import RemoteUpdate, Slice, Update
from averaging.transfer import PayloadTransfer
from node.rounds.partners import report_exchange
from protocol.run.records import ExchangeNote, ExchangeOutcome
from protocol.simulated.virtual_time import run_virtual
from tests.events import recording
from tests.node.runs import Run
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import identity, record, ticket


@pytest.mark.slow
@pytest.mark.parametrize("is_public", [False, True])
@pytest.mark.usefixtures("all_verified")
def test_a_finished_update_does_not_wait_for_a_partner_that_stalls(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_public: bool
) -> None:
    swarm = VirtualSwarm(run, tmp_path)
    manifest = run[0].manifest
    transfer, judge = PayloadTransfer.run, Slice._judge
    positions: dict[int, float] = {}

    def peer_id(name: str) -> str:
        return swarm.peers[name].session.identity.peer_id

    async def stall_or_run(self: PayloadTransfer, payload: memoryview, **options: Any) -> None:
        if self.pairing.exchange._identity.peer_id == peer_id("staller"):
            await asyncio.Event().wait()
        await transfer(self, payload, **options)

    def note_time(self: Slice, pending: Any, partners: list[RemoteUpdate]) -> None:
        own: Update = pending.own
        if any(partner.peer == peer_id("b") for partner in partners):
            positions.setdefault(own.round, swarm.peers["a"].session.run.clock.position)
        judge(self, pending, partners)

    monkeypatch.setattr(PayloadTransfer, "run", stall_or_run)
    monkeypatch.setattr(Slice, "_judge", note_time)

    async def story() -> None:
        async with asyncio.TaskGroup() as tasks:
            swarm.start(tasks, "a", "b")
            swarm.start(
                tasks, "staller", invited=ticket("forum", kind="public", run=manifest.run_id) if is_public else None
            )

    run_virtual(story())
    stalled = {
        event["round"]
        for event in swarm.events("a", "exchange")
        if (event["partner"], event["outcome"]) == (peer_id("staller"), "timeout")
    }
    delays = [positions[round] - (round + 1) for round in stalled & positions.keys()]
    assert delays
    assert min(delays) < 0.3


@pytest.mark.parametrize("outcome", ["averaged", "clipped", "refused", "alone", "timeout", "lost"])
@pytest.mark.parametrize("partner", [None, identity(1).peer_id])
def test_every_outcome_of_an_exchange_has_a_text(outcome: ExchangeOutcome, partner: str | None) -> None:
    events, recorded = recording()
    report_exchange(events, ExchangeNote(round=3, partner=partner, outcome=outcome, seconds=0.26), {})
    assert recorded[0].text.startswith("Round 3: ")


@pytest.mark.parametrize(
    ("names", "shown"),
    [
        (["ann", "bo"], "ann"),
        (["a\x1bb"], "a·b"),
        (["ann", " ann"], "ann (…{})"),
        ([" "], "peer …{}"),
        ([], "peer …{}"),
    ],
)
def test_a_partner_is_called_by_its_name_unless_that_is_missing_or_ambiguous(names: list[str], shown: str) -> None:
    records = {identity(number).peer_id: record(identity(number), name=name) for number, name in enumerate(names)}
    events, recorded = recording()
    report_exchange(
        events, ExchangeNote(round=3, partner=identity(0).peer_id, outcome="averaged", seconds=0.5), records
    )
    assert recorded[0].text == f"Round 3: averaged with {shown.format(identity(0).peer_id[-8:])} in 0.5 s"
