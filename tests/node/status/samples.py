"""Peer records, manifests and status documents for tests."""

import hashlib
import math
import random
from collections.abc import Sequence
from typing import Any

from pydantic import BaseModel

from averaging.defence.reputations import Reputations
from node.peer.owner_view import STANDING_SENTENCES
from node.status.credit import note_progress
from node.status.document import (
    MAX_POINTS,
    Curve,
    CurvePoint,
    InvitationStatus,
    JoinInstructions,
    Sample,
    SampleSet,
    StatusDocument,
)
from node.status.learning import learning_of
from node.status.own_node import OwnNodeStatus
from node.status.sentences import Sentence
from node.status.store import StatusStore
from node.status.summary import swarm_status
from node.status.timeline import Timeline
from protocol.identity import PeerId
from protocol.run.control import Approved, Control, RollbackTarget
from protocol.run.invitation_link import InvitationLink
from protocol.run.kinds import manifest_from_fields
from protocol.run.ledger import Ledger
from protocol.run.manifest import Manifest
from protocol.run.membership import Membership
from protocol.run.records import (
    PATH_ID_CHARS,
    AuditVerdict,
    BootstrapRecord,
    EndNote,
    ExchangeNote,
    LinkNote,
    MachineNote,
    MachineRecord,
    PeerRecord,
    Placement,
    SnapshotRef,
    StageMemory,
    StageRecord,
    TrainerRecord,
    VerdictKind,
)
from protocol.run.round_times import RoundTimes
from protocol.run.run_end import ended_with
from protocol.run.run_facts import RunFacts
from tests.protocol import samples
from tests.protocol.samples import as_role, in_stages

NOW_S = 1_800_000_000.0


def peer_id(number: int) -> PeerId:
    """A valid peer id, different for each number."""
    return samples.identity(number).peer_id


def manifest() -> Manifest:
    """The manifest of a run that trains a model with a million parameters."""
    sizes = {"vocab_size": 1024, "hidden_size": 128, "intermediate_size": 352, "num_layers": 4}
    return samples.manifest(name="stdlib-1m", model=sizes | {"num_heads": 4, "num_kv_heads": 2})


def custom_manifest(**custom: Any) -> Manifest:
    """The manifest of a run for the organiser's own model."""
    sections = {"custom": {"num_values": 50_000, "unit": "images"} | custom, "initial_state": {"files": ["33" * 32]}}
    return manifest_from_fields({"kind": "custom", "name": "digits", "organiser": peer_id(0)} | sections)


def replaced[Model: BaseModel](model: Model, **fields: Any) -> Model:
    """A copy with other values in these fields."""
    return model.model_copy(update=fields)


def status_of(
    store: StatusStore,
    run: Manifest | None = None,
    *,
    now_s: float = NOW_S,
    total_rounds: int = 0,
    control: Control | None = None,
    ledger: Ledger | None = None,
    reputations: Reputations | None = None,
    curve: Curve | None = None,
) -> StatusDocument:
    """The document of a node that has these records. By default it knows no amendments, progress or verdicts."""
    run = run or manifest()
    facts = RunFacts(run)
    facts.control = replaced(control or facts.control, last_round=total_rounds)
    facts.revoked = frozenset(facts.control.revoked)
    facts.times = RoundTimes(run.sync, facts.control.pace_changes)
    facts.ledger = ledger or facts.ledger
    if reputations is None:
        membership = Membership(facts, unix_time=lambda: NOW_S)
        reputations = Reputations(membership, identity=samples.identity(0), is_trusted=True, unix_time=lambda: NOW_S)
    note_progress(store, facts, [seen.record for seen in store.current.values()], now_s=now_s)
    if ledger is not None:
        reached = replaced(store.saved.progress, num_units=ledger.num_used, public_tokens=ledger.public_tokens)
        store.saved = replaced(store.saved, progress=reached)
    store.note_verdicts(reputations.last_verdict)
    return swarm_status(store, facts, reputations=reputations, curve=curve or Curve(), now_s=now_s)


def point(number: int, **fields: Any) -> CurvePoint:
    """A point of a curve that has one point per second and round. `fields` replace its fields."""
    base = {"at_s": NOW_S + number, "round": number, "tokens": 100 * number, "tokens_per_s": 5.0, "training": 1}
    unknown = dict.fromkeys(("train_loss", "heldout_loss", "heldout_round", "lowest_trusted_loss"))
    return CurvePoint.model_validate(base | unknown | fields)


def with_curve(document: StatusDocument, curve: Curve) -> StatusDocument:
    """A copy with another curve, and the verdict that follows from it."""
    return replaced(document, curve=curve, learning=learning_of(curve, run=document.run, swarm=document.swarm))


def rolled_back(round: int, *, approved_at_s: float | None, num_rollbacks: int = 1) -> Control:
    """The control record after a rollback."""
    target = RollbackTarget(round=round, approved_at_s=approved_at_s)
    return replaced(Control.initial(manifest()), num_rollbacks=num_rollbacks, rollback=target)


def custom_document(losses: list[float]) -> StatusDocument:
    """The document of an open custom run with this held-out loss in each round. Without losses, it measures none."""
    run = custom_manifest(has_loss=bool(losses))
    timeline = Timeline(None)
    with StatusStore(":memory:") as store:
        for round_, loss in enumerate(losses or [None]):
            fields = {"train_loss": loss, "heldout_loss": loss, "heldout_round": None if loss is None else round_}
            fields |= {"round": round_, "sequence": round_ + 1, "tokens": 150 * (round_ + 1), "tokens_per_s": 2.5}
            store.observe([record(1, **fields)], now_s=NOW_S)
            document = status_of(store, run)
            timeline.add_point(document.swarm, now_s=NOW_S + 60.0 * round_)
    link = InvitationLink(run=run.run_id, addresses=[], ticket=samples.ticket(kind="public", run=run.run_id))
    offer = JoinInstructions(
        link=link.encode(), memory_bytes=10**8, disk_bytes=10**8, download_bytes=10**6, daily_bytes=10**9
    )
    return replaced(with_curve(document, timeline.curve()), join=offer if losses else None)


def record(number: int, **fields: Any) -> TrainerRecord:
    """The record of a training peer. `fields` replace its fields."""
    base: dict[str, Any] = {
        "run": manifest().run_id,
        "name": f"peer-{number}",
        "version": "0.1.0",
        "sent_at_s": NOW_S,
        "round": 8,
        "step": 20,
        "run_started_at_s": NOW_S - 500.0,
        "tokens": 100_000,
        "tokens_per_s": 500.0,
        "train_loss": 4.0,
        "sent_bytes": 2_000_000,
        "received_bytes": 1_000_000,
        "exchanges_ok": 7,
        "exchanges_failed": 1,
    }
    return samples.record(samples.identity(number), **base | fields)


def public(number: int, **fields: Any) -> TrainerRecord:
    """Like `record`, with the public invitation "forum"."""
    invited = samples.ticket("forum", kind="public", run=manifest().run_id)
    return record(number, certificate=invited.certify(peer_id(number)), **fields)


def judged(kinds: dict[int, VerdictKind], *, expired_s: float = -1.0) -> Reputations:
    """A table at NOW_S with a trusted peer's verdicts on these peers, which expired `expired_s` ago."""
    membership = Membership(RunFacts(manifest()), unix_time=lambda: NOW_S)
    table = Reputations(membership, identity=samples.identity(0), is_trusted=True, unix_time=lambda: NOW_S)
    for number, kind in kinds.items():
        verdict = AuditVerdict(
            peer=peer_id(number), kind=kind, made_at_s=NOW_S - expired_s - 60.0, lasts_s=60.0, tokens_per_s=200.0
        )
        table.read([record(1, verdicts=[verdict])])
    return table


def mixed_document() -> StatusDocument:
    """A run with a trusted peer, and public peers of several standings."""
    names = {2: "attic", 3: "newcomer", 4: "mallory", 5: "old-gpu"}
    with StatusStore(":memory:") as store:
        store.observe([record(1, name="lab"), *(public(n, name=name) for n, name in names.items())], now_s=NOW_S)
        table = judged({2: "verified", 4: "harmful", 5: "untrained"})
        return status_of(store, reputations=table)


def note(round_: int, partner: int | None, outcome: str = "averaged", seconds: float = 0.5) -> ExchangeNote:
    """The entry of one exchange in a record."""
    return ExchangeNote.model_validate(
        {
            "round": round_,
            "partner": None if partner is None else peer_id(partner),
            "outcome": outcome,
            "seconds": seconds,
        }
    )


def revoking(*keys: str) -> Control:
    """A control record that revokes these invitations or peers."""
    return Control.initial(manifest()).model_copy(update={"revoked": list(keys)})


def document_of(*records: PeerRecord, now_s: float = NOW_S) -> StatusDocument:
    """The status document at `now_s`, if these records arrived at NOW_S."""
    with StatusStore(":memory:") as store:
        store.observe(records, now_s=NOW_S)
        return status_of(store, now_s=now_s)


FINAL_MODEL = SnapshotRef(round=8, root="aa" * 32, end=EndNote(is_finished=True))


def ending_document(
    *records: PeerRecord, has_organiser: bool = True, is_approved: bool = False, total_rounds: int = 8
) -> StatusDocument:
    """The status document of a run whose result is FINAL_MODEL."""
    organiser = samples.as_role(BootstrapRecord, record(0), state="serving")
    control = revoking()
    if is_approved:
        control = ended_with(control, Approved(parts=[FINAL_MODEL], loss=3.0), num_rounds=total_rounds, num_units=0)
    with StatusStore(":memory:") as store:
        store.observe([*records, *[organiser] * has_organiser], now_s=NOW_S)
        return status_of(store, total_rounds=total_rounds, control=control)


def staged_manifest(num_stages: int = 6) -> Manifest:
    """A run with about four layers in each stage."""
    fields = in_stages(manifest(), num_stages).model_dump(exclude_none=True)
    fields["model"]["num_layers"] = 4 * num_stages
    return manifest_from_fields(fields)


def stage_peer_id(number: int, stage: int) -> PeerId:
    """The id of a stage peer on the machine with this number."""
    return peer_id(100 * number + stage)


def machine(
    number: int, stages: Sequence[int], *, name: str = "", room_gib: int = 8, bytes_per_s: float = 1.25e6, **fields: Any
) -> list[PeerRecord]:
    """The records of a machine and its stage peers. A stage needs 2 GiB. `fields` replace those of the stage peers."""
    memory = StageMemory(stage_bytes=[2 << 30] * 6, room_bytes=room_gib << 30, overhead_bytes=1 << 30)
    placement = Placement(number=1, stages={peer_id(1)[-8:]: [0], peer_id(number)[-8:]: list(stages)})
    offer = MachineNote(memory=memory, flops=1e12, placement=placement)
    links = [LinkNote(peer=peer_id(number)[-8:], latency_s=0.02, bytes_per_s=bytes_per_s)]
    records: list[PeerRecord] = [as_role(MachineRecord, record(number, name=name), links=links, offer=offer)]
    for stage in stages:
        proof = samples.certificate(peer_id(number)).delegate(
            samples.identity(number), to=samples.identity(100 * number + stage)
        )
        usual = {"forward_s": 0.1, "backward_s": 0.2, "train_loss": None if stage else 4.0}
        records.append(record(100 * number + stage, name=name, stage=stage, certificate=proof, **usual | fields))
    return records


def paths(*routes: str) -> list[list[str]]:
    """Paths for a record. A route has the number of a machine for each stage, or a dash for a skip."""
    return [
        [stage_peer_id(int(number), stage)[-PATH_ID_CHARS:] for stage, number in enumerate(route) if number != "-"]
        for route in routes
    ]


def three_machines(*, attic_bytes_per_s: float = 2.5e6) -> list[PeerRecord]:
    """Six stages on three machines. A micro-batch visits one of the last three stages."""
    records = [
        *machine(1, [0, 1], name="tower", room_gib=14, paths=paths("1122--", "112-3-", "112--3")),
        *machine(2, [2, 3], name="attic", bytes_per_s=attic_bytes_per_s),
        *machine(3, [4, 5], name="laptop", room_gib=5, forward_s=0.2, backward_s=0.4),
    ]
    return [
        replaced(r, tokens=r.tokens // 3, tokens_per_s=r.tokens_per_s / 3)
        if isinstance(r, StageRecord) and r.stage in (3, 4, 5)
        else r
        for r in records
    ]


def staged_document(*records: PeerRecord, num_stages: int = 6) -> StatusDocument:
    """The document of a pipeline, by default of `three_machines`."""
    with StatusStore(":memory:") as store:
        store.observe(records or three_machines(), now_s=NOW_S)
        return status_of(store, staged_manifest(num_stages))


def waiting_document() -> StatusDocument:
    """A pipeline in which stage 3 is being loaded, and stages 4 and 5 are missing."""
    tower = machine(1, [0, 1, 2], name="tower", room_gib=7, state="waiting")
    return staged_document(*tower, *machine(2, [3], name="attic", room_gib=3, state="joining"))


def replicated_document() -> StatusDocument:
    """A pipeline with two replicas of stage 1, and a spare."""
    return staged_document(
        *machine(1, [0], name="tower", paths=paths("124-", "13-4", "12-4", "124-")),
        *machine(2, [1], name="attic", tokens_per_s=375.0, recent=[note(7, 301)]),
        *machine(3, [1], name="<b>laptop</b>", tokens_per_s=125.0, forward_s=1.8),
        *machine(4, [2, 3]),
        *machine(5, [], name="garage", room_gib=3),
        num_stages=4,
    )


def busy_store() -> StatusStore:
    """A store with three trainers, some failed exchanges, a bootstrap node, a silent peer and 24 rounds of history."""
    store = StatusStore(":memory:")
    store.observe([record(9, name="garage-pi", round=12, sequence=7, tokens=40_000)], now_s=NOW_S - 70.0)
    for round_ in range(25):
        late = round_ == 24
        for number, name in ((1, "kitchen-laptop"), (2, "Zoë's tower"), (3, "")):
            if number == 3 and late:
                continue
            loss = 2.6 + 4.3 * 0.86**round_ + 0.05 * (number - 2) * (1.0 + 3.0 * 0.8**round_)
            partner = 1 + number % 3
            kind = "clipped" if (round_, number) == (22, 2) else "averaged"
            if number == 3 and round_ % 5 == 1:
                partner_note = note(round_, None, "alone", 0.0)
            elif number == 2 and round_ == 24:
                partner_note = note(round_, 9, "timeout", 60.0)
            else:
                partner_note = note(round_, partner, kind, 0.31 * number)
            store.observe(
                [
                    record(
                        number,
                        name=name,
                        sequence=round_ + 1,
                        round=round_ + 1,
                        step=13 * number,
                        heldout_loss=loss,
                        heldout_round=round_,
                        train_loss=loss - 0.08 * number,
                        tokens=51_200 * (round_ + 1) * number,
                        tokens_per_s=1480.0 * number,
                        sent_bytes=3_300_000 * (round_ + 1),
                        received_bytes=3_200_000 * (round_ + 1),
                        exchanges_ok=round_,
                        recent=[partner_note],
                        sent_at_s=NOW_S + (63.0 if number == 2 else 0.0),
                    )
                ],
                now_s=NOW_S,
            )
    boot = as_role(BootstrapRecord, record(0), name="", round=0)
    store.observe(
        [boot.model_copy(update={"tokens_per_s": 0.0, "exchanges_ok": 0, "exchanges_failed": 0})], now_s=NOW_S
    )
    return store


def sample_set(round_: int, text: str, *, prompt: str = "def main(") -> SampleSet:
    """The samples of one checkpoint."""
    texts = [Sample(prompt=prompt, text=text), Sample(prompt="class ", text=f"Round{round_}:\n\tpass")]
    checkpoint = hashlib.sha256(text.encode()).hexdigest()
    return SampleSet(round=round_, checkpoint=checkpoint, is_chat=False, samples=texts)


def crowded_store(num_peers: int) -> StatusStore:
    """A store with peers of different speeds in round 800. One in 10 is paused, joining or silent."""
    draw = random.Random(0)
    store = StatusStore(":memory:")
    for number in range(num_peers):
        special = {7: {"state": "paused", "pause_reason": "battery"}, 17: {"state": "joining"}}.get(number % 30, {})
        speed = 2000.0 * draw.lognormvariate(0.0, 0.5)
        partner = (number + draw.randrange(1, max(num_peers, 2))) % num_peers
        recent = [note(799, partner, "timeout" if number % 25 == 24 else "averaged")]
        fields = {"round": 800, "tokens_per_s": speed, "tokens": int(40_000 * speed), "recent": recent} | special
        seen = record(number, heldout_loss=2.5, heldout_round=799, train_loss=2.45, **fields)
        store.observe([seen], now_s=NOW_S - (70.0 if number % 150 == 27 else 0.0))
    return store


def full_document(store: StatusStore) -> StatusDocument:
    """The document of an open run after 13 hours, with a full curve, a rollback and samples."""
    document = status_of(store, total_rounds=2000)
    timeline = Timeline(None)
    draw = random.Random(0)
    last = 2 * MAX_POINTS - 3
    for i in range(last + 1):
        now_s = NOW_S - 40.0 * (last - i)
        round_ = i - 40 * (i >= 740)
        loss = 2.3 + 4.6 / math.sqrt(1 + round_ / 4) + (0.02 * (i - 700) if 700 < i < 740 else 0.0)
        numbers = {"tokens": document.swarm.tokens * i // last, "train_loss": loss + draw.gauss(0.0, 0.02)}
        if i % 20 == 0 or i == 738:
            measured = {"heldout_loss": loss + 0.06, "heldout_round": round_}
        if i == 740:
            timeline.note_rollbacks(rolled_back(round_, approved_at_s=now_s - 1600.0), now_s=now_s)
        timeline.add_point(replaced(document.swarm, round=round_, **numbers, **measured), now_s=now_s)
        if i % 150 == 0:
            here = list(store.latest.items())[i % 4 // 2 : 1 + i // 150]
            timeline.note_peers(dict(here), now_s=now_s)
    link = InvitationLink(
        run=manifest().run_id, addresses=[], ticket=samples.ticket(kind="public", run=manifest().run_id)
    )
    needs = {"memory_bytes": 6 * 10**8, "disk_bytes": 2 * 10**9, "download_bytes": 10**7, "daily_bytes": 3 * 10**9}
    texts = {0: "q)) the_ ,,if", 40: "self, self):\n    return self", 796: "args):\n    return run(args)"}
    forum = InvitationStatus(
        key="4kQz7bWm",
        name="forum",
        is_trusted=False,
        used=10,
        refused=70,
        waited=20,
        is_harmful=True,
        num_harmful_peers=0,
    )
    friends = replaced(
        forum, key="Hn2xV9cd", name="friends", is_trusted=True, used=126, refused=0, waited=2, is_harmful=False
    )
    return replaced(
        with_curve(document, timeline.curve()),
        invitations=[forum, friends],
        samples=[sample_set(round_, text) for round_, text in texts.items()],
        join=JoinInstructions(link=link.encode(), **needs),
    )


class FakeNode:
    """An `OwnNode` that only remembers the duration of its pause."""

    pause_s = 0.0
    standing = "trusted"

    def status(self) -> OwnNodeStatus:
        return OwnNodeStatus(
            peer=peer_id(1),
            name="kitchen-laptop",
            state="paused" if self.pause_s else "training",
            why_paused="you asked for it; `llm-node resume` ends the pause" if self.pause_s else "",
            can_resume=self.pause_s > 0.0,
            tokens=1_280_000,
            tokens_per_s=1480.0,
            exchanges_ok=24,
            month_bytes=10**9,
            time_use="15 min (gradients 90 %, optimizer 10 %)",
            limits=["train only 22:00-07:00", "pause on battery"],
            standing=self.standing,
            standing_text=STANDING_SENTENCES.get(self.standing, ""),
        )

    def pause(self, duration_s: float) -> None:
        self.pause_s = duration_s

    def resume(self) -> None:
        self.pause_s = 0.0


def texts(sentences: Sequence[Sentence]) -> list[str]:
    """The plain text of each notice or bottleneck."""
    return [sentence.text for sentence in sentences]
