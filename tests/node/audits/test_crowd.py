"""Real auditors, queues and budgets meet a crowd. Claims, files and losses are faked, with the costs of `100m`."""

import asyncio
import math
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from unittest.mock import Mock

import pytest

from averaging.config import DEFAULT_CONFIG
from averaging.defence.reputations import Reputations
from node.audits.auditor import Auditor, AuditWeights
from node.audits.claims import Claim
from protocol.identity import PeerId
from protocol.run.auditors import Auditors
from protocol.run.membership import Membership
from protocol.run.records import AuditorNote, Commitment, TrainerRecord
from protocol.run.run_facts import RunFacts
from protocol.run.sizes import exchange_plan
from tests.protocol.samples import ORGANISER, identity, manifest, now_s, record, ticket, virtual

RUN = manifest(ORGANISER, sync={"planned_round_s": 60.0, "uplink_mbit": 20.0})
AUDIT_BYTES = 9_000_000
GPU_AUDIT_S = 1.1
CPU_AUDIT_S = 200.0
GPU_TOKENS_PER_S = 32 * RUN.sequence_tokens / GPU_AUDIT_S
BEAT_S = 6.0
COMMITMENT = Commitment(start=0.0, end=1.0, proof="ff" * 32)


@dataclass(kw_only=True)
class Volunteer:
    first_claim_s: float
    next_claim_s: float
    trains: bool = True
    stalls: bool = False
    invitation: str = "forum"
    wait_s: float = math.inf
    """From its first claim to its first pass."""


class AuditingNode:
    """An auditor, and the fakes of its node, its claims and its compute thread."""

    def __init__(self, crowd: AuditedCrowd, *, audit_s: float, is_trusted: bool, trains: bool) -> None:
        key = identity(1 + len(crowd.nodes))
        invited = ticket() if is_trusted else ticket("forum", kind="public", run=RUN.run_id)
        self.record = record(key, certificate=invited.certify(key.peer_id))
        self.facts = RunFacts(RUN)
        membership = Membership(self.facts, unix_time=now_s)
        self.reputations = Reputations(membership, identity=key, is_trusted=is_trusted, unix_time=now_s)
        self.directory = crowd
        self.store = Mock(root=crowd.folder / "blobs")
        self.resources = Mock(identity=key, unix_time=now_s)
        self.transport = Mock(peer_id=key.peer_id)
        self.transport.traffic.download.bytes_per_s = math.inf
        self.audits = Counter[PeerId]()
        self.events = SimpleNamespace(detail=lambda _, peer, **fields: self.audits.update([peer]))
        self.newest: dict[PeerId, Claim] = {}
        self.num_newcomers = 0
        self.busy_s = 0.0
        self.is_cut_off = False
        self.micro_batch_s = 0.0
        self._ended_at_s = 0.0
        self._pair_s = audit_s / 24
        model = SimpleNamespace(read_shift=lambda *_: None, loss_drops=loss_drops)
        weights = AuditWeights(
            loss=lambda: 1.0,
            model=lambda: cast(Any, model),
            time_fraction=lambda: 0.03 if trains else 1 / 3,
            tokens_per_s=lambda: (trains and is_trusted) * GPU_TOKENS_PER_S * GPU_AUDIT_S / audit_s,
        )
        callbacks = Auditor(cast(Any, self), weights, compute=cast(Any, self)).callbacks
        self.tasks: dict[Any, asyncio.Task[None] | None] = dict.fromkeys(callbacks)

    def announce_audits(self, note: AuditorNote | None) -> None:
        self.record = self.record.model_copy(update={"auditor": note})

    async def poll(self) -> None:
        for other in self.directory.nodes:
            if other is not self and other.record.is_trusted:
                self.reputations.read(
                    [other.record.model_copy(update={"verdicts": other.reputations.next_to_publish()})]
                )

    async def timed(self, function: Callable[..., object], *arguments: object) -> tuple[object, float]:
        seconds = self._pair_s * (function is loss_drops)
        self.busy_s += seconds
        await asyncio.sleep(seconds + self.micro_batch_s * (now_s() > self._ended_at_s))
        self._ended_at_s = now_s()
        return function(*arguments), seconds


def loss_drops(pair: list[float], shift: None) -> list[float]:
    return pair


class FakeFiles:
    """Replaces `AuditDownloads` and `ClaimedData`."""

    num_bytes = AUDIT_BYTES

    def __init__(self, node: AuditingNode, peer: PeerId, *, slot: int, charge: Callable[[int], None]) -> None:
        self._charge = charge
        self._volunteer = node.directory.trainers[peer]
        node.num_newcomers += not node.reputations.uses_updates_of(peer)
        self._stalls = self._volunteer.stalls or node.is_cut_off

    async def from_peer(self, *_: object) -> bytes:
        await asyncio.sleep(120.0 if self._stalls else 6.0)
        if self._stalls:
            raise TimeoutError
        self._charge(AUDIT_BYTES)
        return b""

    async def pairs(self, claim: Claim, **_: object) -> list[list[float]]:
        return [[float(self._volunteer.trains), 0.5]] * 24


class AuditedCrowd:
    """The volunteers and the auditors. It is also their directory."""

    is_surveyor = True
    census = None

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.nodes: list[AuditingNode] = []
        self.trainers: dict[PeerId, Volunteer] = {}
        self.expired: set[PeerId] = set()

    @property
    def all_records(self) -> dict[str, TrainerRecord]:
        return {node.record.peer: node.record for node in self.nodes}

    def auditor(self, audit_s: float = GPU_AUDIT_S, *, is_trusted: bool = True, trains: bool = True) -> AuditingNode:
        self.nodes.append(AuditingNode(self, audit_s=audit_s, is_trusted=is_trusted, trains=trains))
        return self.nodes[-1]

    def arrive(self, number: int, *, within_s: float = 0.0, after_s: float = 30.0, **kind: Any) -> list[Volunteer]:
        for index in range(number):
            at_s = now_s() + after_s + within_s * index / number
            self.trainers[identity(100 + len(self.trainers)).peer_id] = Volunteer(
                first_claim_s=at_s, next_claim_s=at_s, **kind
            )
        return list(self.trainers.values())[-number:]

    async def live(self, minutes: float) -> None:
        async with asyncio.TaskGroup() as tasks:
            for _ in range(int(60 * minutes / BEAT_S)):
                self._follow_volunteers()
                for node in self.nodes:
                    for callback, task in node.tasks.items():
                        if task is None or task.done():
                            node.tasks[callback] = tasks.create_task(callback())
                await asyncio.sleep(BEAT_S)
            for node in self.nodes:
                for task in filter(None, node.tasks.values()):
                    task.cancel()

    def _follow_volunteers(self) -> None:
        at_s = now_s()
        for peer, volunteer in self.trainers.items():
            if self.nodes[0].reputations.uses_updates_of(peer):
                volunteer.wait_s = min(volunteer.wait_s, at_s - volunteer.first_claim_s)
            elif volunteer.wait_s < math.inf:
                self.expired.add(peer)
            if at_s >= volunteer.next_claim_s:
                volunteer.next_claim_s += 60.0
                for node in self.nodes:
                    node.newest[peer] = Claim(
                        peer=peer,
                        invitation=volunteer.invitation,
                        commitment=COMMITMENT,
                        tokens=60.0 * GPU_TOKENS_PER_S,
                        seconds=60.0,
                    )


@pytest.fixture
def crowd(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AuditedCrowd:
    monkeypatch.setattr("node.audits.auditor.Claims", lambda node, config: node)
    monkeypatch.setattr("node.audits.auditor.AuditDownloads", FakeFiles)
    monkeypatch.setattr("node.audits.auditor.ClaimedData", lambda node, downloads: downloads)
    return AuditedCrowd(tmp_path)


def longest_wait_s(volunteers: list[Volunteer]) -> float:
    return max(volunteer.wait_s for volunteer in volunteers)


@pytest.mark.slow
@virtual
async def test_one_gpu_keeps_up_with_128_arrivals_and_public_nodes_leave_that_to_it(crowd: AuditedCrowd) -> None:
    crowd.auditor()
    public = crowd.auditor(is_trusted=False)
    volunteers = crowd.arrive(128, within_s=600.0)
    await crowd.live(12)
    assert longest_wait_s(volunteers) < 60.0
    assert not public.busy_s


@pytest.mark.slow
@virtual
async def test_with_500_peers_no_pass_expires_and_audits_leave_half_of_the_time(crowd: AuditedCrowd) -> None:
    gpu = crowd.auditor()
    volunteers = crowd.arrive(500, within_s=600.0)
    await crowd.live(32)
    assert gpu.busy_s <= 32 * 60 / 2
    await crowd.live(32)
    assert longest_wait_s(volunteers) < 500 * 4 * GPU_AUDIT_S, "newcomers get half of the budget"
    assert not crowd.expired


@pytest.mark.parametrize("num_honest", [0, 1])
@virtual
async def test_idle_keys_cost_3_percent_of_the_training_that_counts(crowd: AuditedCrowd, num_honest: int) -> None:
    gpu = crowd.auditor(audit_s := 10 * GPU_AUDIT_S)
    crowd.arrive(40, after_s=120.0, trains=False)
    crowd.arrive(num_honest)
    await crowd.live(20)
    assert gpu.busy_s == pytest.approx(0.03 * (1 + 10 * num_honest) * 18 * 60 + 4 * audit_s, rel=0.1)
    assert not crowd.expired


@virtual
async def test_idle_keys_get_a_twentieth_of_the_uplink_and_do_not_delay_another_link(crowd: AuditedCrowd) -> None:
    gpu = crowd.auditor()
    crowd.arrive(40, trains=False)
    await crowd.live(5)
    gpu.audits.clear()
    await crowd.live(12)
    assert 0 < gpu.audits.total() * AUDIT_BYTES <= 0.05 * RUN.sync.uplink_bytes_per_s * 12 * 60 + 2 * AUDIT_BYTES
    friends = crowd.arrive(1, invitation="club")
    await crowd.live(8)
    assert longest_wait_s(friends) < math.inf


@virtual
async def test_downloads_grow_with_the_verified_peers_up_to_twice_the_uplink(crowd: AuditedCrowd) -> None:
    gpu = crowd.auditor(GPU_AUDIT_S / 10)
    crowd.arrive(200)
    await crowd.live(4)
    gpu.audits.clear()
    await crowd.live(3)
    assert gpu.audits.total() * AUDIT_BYTES / 180 == pytest.approx(2 * RUN.sync.uplink_bytes_per_s, rel=0.1)


@virtual
async def test_peers_that_stall_their_uploads_do_not_hold_up_the_queue(crowd: AuditedCrowd) -> None:
    crowd.auditor()
    crowd.arrive(8, stalls=True)
    honest = crowd.arrive(4, after_s=40.0)
    await crowd.live(2)
    assert longest_wait_s(honest) < 60.0


@virtual
async def test_an_audit_does_not_wait_for_a_long_micro_batch_before_each_pair(crowd: AuditedCrowd) -> None:
    crowd.auditor(24.0).micro_batch_s = 6.0
    volunteers = crowd.arrive(1)
    await crowd.live(2)
    assert 48.0 <= longest_wait_s(volunteers) <= 72.0


@virtual
async def test_trusted_auditors_divide_the_newcomers(crowd: AuditedCrowd) -> None:
    first, second = crowd.auditor(), crowd.auditor()
    volunteers = crowd.arrive(12)
    await crowd.live(1.4)
    assert longest_wait_s(volunteers) < 60.0
    assert 0 < first.num_newcomers < 12
    assert first.num_newcomers + second.num_newcomers == 12


@pytest.mark.parametrize(("is_trusted", "minutes"), [(True, 4), (False, 13)])
@virtual
async def test_other_nodes_replace_an_auditor_that_reaches_no_peer(
    crowd: AuditedCrowd, is_trusted: bool, minutes: int
) -> None:
    crowd.auditor(is_trusted=is_trusted)
    crowd.auditor(GPU_AUDIT_S / 100).is_cut_off = True
    volunteers = crowd.arrive(3)
    await crowd.live(minutes)
    assert 120.0 < longest_wait_s(volunteers) < math.inf


@virtual
async def test_a_slow_trusted_node_that_only_helps_gives_no_longer_pass(
    crowd: AuditedCrowd, monkeypatch: pytest.MonkeyPatch
) -> None:
    helper = crowd.auditor(CPU_AUDIT_S)
    monkeypatch.setattr(helper, "announce_audits", lambda note: None)  # it is not a surveyor
    crowd.auditor().is_cut_off = True
    crowd.arrive(1)
    await crowd.live(12)
    (verdict,) = helper.reputations.next_to_publish()
    assert verdict.kind == "verified"
    assert verdict.lasts_s == DEFAULT_CONFIG.defence.reputation.first_pass_factor * exchange_plan(RUN).planned_period_s


@pytest.mark.parametrize("has_cpu", [False, True])
@virtual
async def test_public_nodes_audit_if_no_trusted_node_keeps_up(crowd: AuditedCrowd, has_cpu: bool) -> None:
    crowd.auditor(is_trusted=False)
    if has_cpu:
        crowd.auditor(CPU_AUDIT_S, trains=False)
    volunteers = crowd.arrive(4)
    await crowd.live(4)
    assert longest_wait_s(volunteers) < math.inf


def test_peers_are_assigned_by_speed_and_only_to_trusted_nodes_that_are_at_work() -> None:
    def auditor(number: int, audit_s: float, **fields: Any) -> TrainerRecord:
        note = AuditorNote(num_waiting=8, audit_s=2 * audit_s, min_audit_s=audit_s)
        return record(identity(number), auditor=note, **fields)

    public = ticket("forum", kind="public", run=RUN.run_id).certify(identity(3).peer_id)
    auditors = Auditors(
        [auditor(1, 1.0), auditor(2, 3.0), auditor(3, 0.1, certificate=public), auditor(4, 0.1, state="paused")]
    )
    counts = Counter(auditors.assigned_to(str(number)) for number in range(1000))
    assert counts == pytest.approx({identity(1).peer_id: 750, identity(2).peer_id: 250}, abs=40)
    assert (auditors.min_wait_s, auditors.wait_s) == pytest.approx((6.0, 12.0))
