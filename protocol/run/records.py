"""Peer records: what each peer says about itself, signed with its key.

Peers publish their records in the directory (protocol/discovery/directory.py). The signature proves who made a record, but its
numbers may still be false. A record is a tagged union: its `role` selects one of the five classes on the right.

    PeerRecord ─┬────────────────────────────────────── MachineRecord
                ├────────────────────────────────────── CensusRecord
                └─ WeightsRecord ─┬──────────────────── BootstrapRecord
                                  └─ TrainerRecord ─┬── FullModelRecord
                                                    └── StageRecord
"""

import functools
from collections.abc import Iterable, Mapping
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, Field, model_validator

from protocol.errors import ProtocolError
from protocol.identity import SIGNATURE_BYTES, Identity, PeerId, RunId, verify
from protocol.run.invitations import Certificate, intern_certificate, machine_of
from protocol.run.work_units import BLOCK_UNITS
from protocol.scale_model import scale
from protocol.wire.messages import (
    Count,
    Hash,
    Message,
    PeerIdText,
    check_message,
    encode_message,
    unpack,
)
from protocol.wire.transport import MAX_VALUE_BYTES

MAX_ROUND = 10**9
"""More rounds than any run has: 30 years at one per second."""
MAX_SECONDS = 1e6
MAX_GRADIENT_NORM = 1e12
MAX_MARKS = 2 * BLOCK_UNITS
"""A ledger can mark this many work units after its first unmarked one."""
MAX_LEASE_RANGES = 4
MAX_TRUSTED_LEASES = 48
"""The most trusted leases in one bucket."""
MAX_PUBLIC_LEASES = 8
"""The most public leases in one bucket. A public lease is listed only until its peer has read it."""
MAX_STANDBY = 56
"""The most peers of one bucket that stand by."""
MAX_COMMITTED_LEASES = 2
MAX_REPEATED_UNITS = 65_535
"""The limit of `PublicLease.num_repeated`, which keeps a record short."""
MAX_LINKS = 24
"""Maximum number of network links in a record. A record with long addresses has room for fewer."""
MAX_INVITATION_NOTES = 16
"""Maximum number of invitations about which a record reports. One with long addresses has room for fewer."""
MAX_STAGES = 64
MAX_MACHINES = 64
"""Maximum number of machines in one pipeline."""
MIN_EFFICIENCY = 1e-3
MAX_PATHS = 8
PATH_ID_CHARS = 4
"""A path names each stage peer by this many last characters of its id."""
MAX_VERDICTS = 4
MAX_CENSUS_VERDICTS = 48
MAX_LEVEL = 6
"""The directory's highest level, which has room for as many peers as a node remembers."""
MAX_REJECTED = 4
MAX_LOCAL_LOSSES = 24
MAX_LAGGING_SITES = 8
ROOT_PREFIX_CHARS = 8
MAX_LOSS = 1e6
_DOMAIN = "record"

Round = Annotated[int, Field(ge=0, le=MAX_ROUND)]
Loss = Annotated[float, Field(ge=-MAX_LOSS, le=MAX_LOSS)]
"""The loss of a custom model may be negative."""
Seconds = Annotated[float, Field(ge=0.0, le=MAX_SECONDS)]
UnixTime = Annotated[float, Field(ge=0.0, le=1e11)]
Stage = Annotated[int, Field(ge=0, lt=MAX_STAGES)]
Level = Annotated[int, Field(ge=0, le=MAX_LEVEL)]
Stages = Annotated[list[Stage], Field(max_length=MAX_STAGES)]
VersionList = Annotated[list[Round | None], Field(max_length=MAX_STAGES)]
"""For each stage, the `num_microbatches` of some weights; None without such weights."""
IdTail = Annotated[str, Field(pattern=r"^[1-9A-HJ-NP-Za-km-z]{8}$")]
"""The last 8 characters of an id."""
CensusName = Annotated[str, Field(pattern=r"^[1-9A-HJ-NP-Za-km-z]{12}$")]
"""The last 12 characters of an id, or 70 bits. A search could find a key with the same `IdTail` as another peer."""
PathNote = Annotated[list[Annotated[str, Field(max_length=PATH_ID_CHARS)]], Field(max_length=MAX_STAGES)]
Speed = Annotated[float, Field(ge=0.0, le=1e12)]
Position = Annotated[float, Field(ge=0.0, le=1e12)]


class LedgerState(Message, ser_json_bytes="hex", val_json_bytes="hex"):
    """The training that some weights contain (protocol/run/ledger.py). An Offer signs all its fields, so a new one needs
    a new WIRE_FORMAT."""

    start: Count = 0
    """All earlier work units are used."""
    marks: Annotated[bytes, Field(max_length=MAX_MARKS // 8)] = b""
    """A little-endian number, in which bit i says that work unit `start` + i is used."""
    num_steps: Round = 0
    """The longest chain of steps that peers have taken one after another."""
    num_microbatches: Round = Field(default=0, exclude_if=lambda number: not number)  # keeps other records short
    """For a stage, the micro-batches that the whole pipeline has trained in those steps. All have the same length."""
    public_tokens: Count = 0
    """The tokens of verified public peers, which mark no work units."""

    def with_steps_of(self, other: LedgerState) -> Self:
        """The stages of a model share their work units, but each has its own steps and their micro-batches."""
        return self.model_copy(update={"num_steps": other.num_steps, "num_microbatches": other.num_microbatches})


class EarlierWeights(Message):
    """The place in a run at which its best weights were measured. The base model has only zeros."""

    round: Round = 0
    num_units: Count = 0
    num_steps: Round = 0

    @property
    def ledger(self) -> LedgerState:
        """It has the right amount of training. A record has no room for another list of work units."""
        return LedgerState(start=self.num_units, num_steps=self.num_steps)


class EndNote(Message):
    """What a trusted node says about the end of the run (protocol/run/run_end.py). It travels beside a ledger."""

    num_length_changes: Round = 0
    """The control record's number of length changes. The note holds only for this length."""
    data_end_round: Round = 0
    """After the swarm has used all work units of the run, the number of rounds after which it ends; until then 0."""
    is_finished: bool = False
    """Whether the training of these weights has ended with the run."""
    earlier: EarlierWeights | None = Field(default=None, exclude_if=lambda earlier: earlier is None)
    """Set if finished weights have gone back to better, earlier ones. They keep the round and the ledger of the last
    weights until they are approved, so that no peer trains again."""


NO_END = EndNote()
OptionalEnd = Annotated[EndNote, Field(exclude_if=lambda note: note == NO_END)]


class SnapshotRef(Message):
    """Weights that a node has checked and serves to others, with the training that they contain."""

    round: Round
    root: Hash
    """Blob id of the snapshot."""
    quantized: Hash | None = None
    """Blob id of its copy in 8 bits, if that is exact enough for a new peer. A node may have only one of the two."""
    ledger: LedgerState = LedgerState()
    end: OptionalEnd = NO_END

    def __eq__(self, other: object) -> bool:
        """The other fields do not count, because the bootstrap node may set them itself."""
        return isinstance(other, SnapshotRef) and (self.round, self.root) == (other.round, other.root)

    def __hash__(self) -> int:
        return hash((self.round, self.root))

    @property
    def blobs(self) -> list[str]:
        """The ids of both."""
        return [self.root] if self.quantized is None else [self.root, self.quantized]


class LocalLosses(Message):
    """The losses of snapshots on `num_tokens` of local data, by the beginning of their roots (local_losses.py)."""

    num_tokens: Annotated[int, Field(ge=1, le=1 << 40)] = 1
    losses: dict[Annotated[str, Field(max_length=ROOT_PREFIX_CHARS)], Loss] = Field(
        default={}, max_length=MAX_LOCAL_LOSSES
    )

    def of(self, root: str) -> float | None:
        """None if this snapshot was not measured."""
        return self.losses.get(root[:ROOT_PREFIX_CHARS])


class SiteNote(Message):
    """A peer's local data, and how much of it is trained (sites.py)."""

    data_tokens: Annotated[int, Field(ge=1, le=1 << 50)] = 1
    """The size of one epoch, with padding; 1 if it is not known yet. With `--noise`, it has noise too."""
    trained_tokens: Annotated[int, Field(ge=0, le=1 << 50)] = 0
    tokens_per_s: Speed = 0.0
    """The speed that the site would have without rests; 0 before its first step."""
    round: Round = 0
    """The last round in which it has begun a step, or was ready to. Other nodes limit it (node/status/store.py)."""
    is_spent: bool = False
    """Whether it has trained its data as often as its owner allows."""
    num_rollbacks: Round = 0
    """After a later rollback, `trained_tokens` no longer holds."""
    skipped_fraction: Annotated[float, Field(ge=0.0, le=1.0)] = 0.0
    """The part of its data that it cannot use."""
    first_loss: Loss | None = None
    loss: Loss | None = None
    """On its own data, before its first step and lately. With `--noise`, the last three fields keep their defaults."""

    @property
    def epochs(self) -> float:
        return self.trained_tokens / self.data_tokens


Presence = Literal["training", "loading", "paused", "offline"]
"""loading: the site prepares its training, or waits for the start; offline: it is gone, or cut off (cut_off.py)."""


class KnownSite(Message):
    """The newest note that a node has of a site."""

    peer: PeerIdText
    invitation: PeerIdText
    name: Annotated[str, Field(max_length=32)]
    note: SiteNote
    presence: Presence
    is_organisers: bool = False
    """Whether it runs on the machine of the bootstrap node."""


def ranges_of(bounds: list[int]) -> list[range]:
    """The ranges in a list that has the start and the stop of each."""
    return [*map(range, bounds[::2], bounds[1::2], strict=False)]


class PublicLease(Message, ser_json_bytes="hex", val_json_bytes="hex"):
    """Work units that a trusted node has given to one public peer (leases.py)."""

    dealer: PeerIdText
    asked_at_s: UnixTime
    """`sent_at_s` of the record that has asked for it."""
    bounds: list[Annotated[int, Field(ge=0, le=10**12)]] = Field(min_length=2, max_length=2 * MAX_LEASE_RANGES)
    num_repeated: Annotated[int, Field(ge=0, le=MAX_REPEATED_UNITS, exclude_if=lambda number: not number)] = 0
    """This many work units are no progress, because they were counted for peers that did not finish their leases."""
    is_short: bool = Field(default=False, exclude_if=lambda is_short: not is_short)
    """Whether it is shorter than requested, because the run ends soon. Audits of its second half need other controls."""
    signature: Annotated[bytes, Field(min_length=SIGNATURE_BYTES, max_length=SIGNATURE_BYTES)]

    @property
    def num_units(self) -> int:
        return sum(map(len, ranges_of(self.bounds)))


class PlacedLease(Message):
    """A lease, and the position at which it begins in its peer's order (node/data/public_order.py)."""

    lease: PublicLease
    start: Annotated[int, Field(ge=0, le=10**12)]

    @property
    def middle(self) -> int:
        """The position at which the second halves of its work units begin."""
        return self.start + self.lease.num_units

    @property
    def end(self) -> int:
        return self.start + 2 * self.lease.num_units


WindowBounds = Annotated[list[Annotated[int, Field(ge=0, le=MAX_MARKS)]], Field(max_length=2 * MAX_LEASE_RANGES)]


class Leases(Message):
    """The leases of the peers in one bucket (leases.py)."""

    trusted: dict[CensusName, WindowBounds] = Field(default={}, max_length=MAX_TRUSTED_LEASES)
    """Ranges of work units, counted from `start` of the census's ledger."""
    trusted_end: Count = 0
    """No trusted peer of any bucket holds a work unit from this number on. It is 0 if they need no leases."""
    public: dict[CensusName, PublicLease] = Field(default={}, max_length=MAX_PUBLIC_LEASES)
    public_end: Count = 0
    """Where the next dealer goes on with public leases."""


class Commitment(Message):
    """What a public peer claims to have trained lately, and the hash of the proof (node/audits/)."""

    start: Position
    end: Position
    """Places in the peer's own order of the data (node/data/public_order.py)."""
    plan: Hash | None = None
    """The data plan of that order; None for the data of the manifest."""
    leases: list[PlacedLease] = Field(default=[], max_length=MAX_COMMITTED_LEASES)
    """The leases that have some of these places, oldest first."""
    total_tokens: Count = 0
    """All that the peer has trained in this run, up to `end`."""
    proof: Hash
    """Blob id of the change that this training has made to some weights."""


VerdictKind = Literal["verified", "untrained", "undelivered", "harmful"]
"""untrained: the proofs did not show the claimed training; undelivered: they could not be downloaded; harmful: the peer's
updates kept pulling in one direction."""
Standing = Literal["trusted", "pending", "unaudited"] | VerdictKind
"""What the trusted nodes say about a peer. pending: no valid verdict yet; unaudited: this run has no audits."""


class AuditVerdict(Message):
    """What a node has found out about a public peer (averaging/defence/reputations.py)."""

    peer: PeerIdText
    kind: VerdictKind
    made_at_s: UnixTime
    lasts_s: Seconds
    tokens_per_s: Speed = 0.0
    """The speed that the audit of a verified peer has shown."""

    @property
    def expires_at_s(self) -> float:
        return self.made_at_s + self.lasts_s


class VerdictList(Message):
    """Verdicts that a census passes on. They are forgotten if their auditor or its invitation is revoked."""

    auditor: PeerIdText
    invitation: PeerIdText
    verdicts: list[AuditVerdict] = Field(max_length=MAX_CENSUS_VERDICTS)


class Levels(Message):
    """Where peers publish their records (protocol/discovery/buckets.py). Trusted peers count as verified."""

    verified: Level = 0
    unverified: Level = 0


class SwarmCount(Message):
    """The trusted and verified peers that train on data now, and the sum of their speeds."""

    num_trainers: Round = 0
    tokens_per_s: Speed = 0.0


class AuditorNote(Message):
    """The queue of a trusted node that audits for the whole swarm (auditors.py)."""

    num_waiting: Round
    """The unverified peers that have a claim and wait for an audit, by any auditor."""
    audit_s: Annotated[float, Field(ge=1e-3, le=MAX_SECONDS)]
    """The time that each of them takes this node now, with the rests and the renewals in between."""
    min_audit_s: Annotated[float, Field(ge=1e-3, le=MAX_SECONDS)]
    """The time from one of its audits to the next, with its largest budget."""


ExchangeOutcome = Literal["averaged", "clipped", "refused", "alone", "timeout", "lost"]
"""averaged; clipped: averaged after the partner's update was scaled down; refused: the partner's update was too far
from ours, or failed the loss check; alone: no partner was free; timeout: the deadline passed; lost: the stream broke,
or the partner broke the protocol."""


PauseReason = Literal["owner", "schedule", "battery", "load", "quota", "disk", "rate", "standby"]
"""owner: the owner asked for it; schedule: outside the owner's hours; battery: the machine is not plugged in; load: other
programs need the CPU; quota: the month's traffic is used; disk, rate: the run needs more than the owner allows;
standby: the run is too short for so many peers (averaging/standby.py)."""


EndingActivity = Literal["averaging", "waiting", "downloading"]
"""averaging: the peer's weights are not finished; downloading: it downloads or checks a result; waiting: at all other times."""


class ExchangeNote(Message):
    """How one recent exchange ended."""

    round: Round
    partner: PeerIdText | None
    """None if no partner was found."""
    outcome: ExchangeOutcome
    seconds: Seconds
    is_silent: bool = False
    """Whether a short message timed out, such as an answer or an Ack, and not the weights."""


class LinkNote(Message):
    """What a machine has measured of the network link to `peer`. Its own id stands for several receivers at once."""

    peer: IdTail
    latency_s: Annotated[float, Field(ge=0.0, le=60.0)]
    """Half of the shortest round trip."""
    bytes_per_s: Annotated[float, Field(ge=0.0, le=1e12)] = 0.0
    """0 if not measured yet."""


class InvitationNote(Message):
    """What became of the recent updates from the peers of one invitation (node/swarm/progress.py)."""

    key: IdTail
    used: Round
    refused: Round
    broken: Round
    """Updates that did not arrive, which a slow connection can explain."""
    silent: Round
    """Missing answers and Acks, if all exchanges with this invitation have ended that way."""


class StageMemory(Message):
    """The memory of one machine's device. Some stages fit if their `stage_bytes` add up to at most `room_bytes`."""

    stage_bytes: Annotated[list[Count], Field(max_length=MAX_STAGES)]
    room_bytes: Count
    overhead_bytes: Count
    """What `join` needs on such a machine besides `room_bytes`, for the program and for one pass."""
    is_vram: bool = False

    def fits(self, stages: Iterable[int]) -> bool:
        """Whether the machine can hold all these stages at the same time."""
        return sum(self.stage_bytes[stage] for stage in stages) <= self.room_bytes


class Placement(Message):
    """The stages that each machine should hold (node/pipeline/planning/placement.py). The highest number counts."""

    number: Count = 0
    stages: dict[IdTail, Stages] = Field(default={}, max_length=MAX_MACHINES)

    @model_validator(mode="after")
    def _is_small(self) -> Self:
        """Every machine copies it into its own record."""
        if sum(map(len, self.stages.values())) > MAX_MACHINES + MAX_STAGES:
            raise ValueError("too many stages")
        return self


class AwaitedMachine(Message):
    """An absent machine that has newer weights than all present ones. If there are several, `stages` has those of all."""

    name: Annotated[str, Field(max_length=32)]
    stages: Stages
    wait_s: Seconds
    """The whole wait, including the part that has passed."""


class MachineNote(Message):
    """What a machine offers to a run with stages."""

    memory: StageMemory
    """The machine's memory, and what stages need there with all memory optimizations."""
    flops: Annotated[float, Field(ge=1.0, le=1e18)]
    """The machine's measured operations per second."""
    efficiency: Annotated[float, Field(ge=MIN_EFFICIENCY, le=1 / MIN_EFFICIENCY)] = 1.0
    """The speed of its real passes, divided by that in its first trial."""
    microbatch_s: Seconds = 0.0
    """The time of an iteration, divided by its micro-batches; 0 if not measured yet."""
    running_versions: VersionList = Field(default=[])
    saved_versions: VersionList = Field(default=[])
    copy_versions: VersionList = Field(default=[])
    """The versions of its stage peers, of their checkpoints, and of the copies that others can download."""
    awaited: AwaitedMachine | None = None
    is_leaving: bool = False
    """It takes no stages, and hands over its own."""
    cannot_move: bool = False
    """It has recently failed to save, export or download a stage. So its stages do not change just for speed."""
    placement: Placement = Placement()
    """The newest one that it knows."""

    @property
    def saved(self) -> list[int]:
        """The stages of which it has a checkpoint."""
        return [stage for stage, version in enumerate(self.saved_versions) if version]

    @property
    def copies(self) -> list[int]:
        """The stages of which it has a copy."""
        return [stage for stage, version in enumerate(self.copy_versions) if version]


_OMITTED = Field(default=None, exclude_if=lambda value: value is None)
"""A field that takes no room in a record while it is None."""


class Credit(Message):
    """What a peer has done in a run. The fields have the same names in its record."""

    tokens: Count = 0
    exchanges_ok: Count = 0
    exchanges_failed: Count = 0
    sent_bytes: Count = 0
    received_bytes: Count = 0


class RoleTag(Message):
    """The field of a record that is read first."""

    role: Literal["trainer", "stage", "machine", "bootstrap", "census"]


class PeerRecord(RoleTag):
    """What every node says about itself. A signed record has at most 7.5 of the 8 KiB that the DHT accepts."""

    run: Hash
    peer: PeerIdText
    sequence: Count
    """Grows with every record of this identity, also after restarts. The record with the higher number is the newer
    one, whatever their times say."""
    sent_at_s: UnixTime
    """When this record was made, by the peer's clock. It also limits the expiry of the DHT entry
    (`validate_entry` in protocol/discovery/directory.py)."""
    certificate: Annotated[Certificate, AfterValidator(intern_certificate)] | None = None
    """None for the organiser. The directory accepts only records with a valid one (protocol/run/membership.py)."""
    state: Literal["joining", "waiting", "training", "paused", "leaving", "serving"]
    """joining: fetches the model; waiting: ready, but the run has not started or the pipeline is not complete; training;
    paused: online, but not training; leaving: about to stop; serving: a bootstrap node, or a machine that is ready for stages."""
    control_number: Count = 0
    """`Control.number` of the newest control record that this node has."""
    num_rollbacks: Round = 0
    """`Control.num_rollbacks` when this peer loaded its weights. Peers with different numbers ignore each other."""
    name: Annotated[str, Field(max_length=32)] = ""
    """Chosen by the owner. Show it as plain text only."""
    version: Annotated[str, Field(max_length=32)] = ""
    """The peer's version of llm-node. Show it only through `checked_version`."""
    addresses: list[Annotated[str, Field(max_length=256)]] = Field(default=[], max_length=8)
    """Where the peer says it can be dialled. Unchecked; see `Transport.learn`."""
    pause_reason: PauseReason | None = None
    """Why the peer is paused. A peer whose quota is used leaves, with this reason in its last record."""
    is_handing_over: bool = False
    """The peer stops training, and offers its newest weights if no other node has them (node/peer/hand_over.py)."""
    duty: Annotated[int, Field(ge=0, le=100)] = 100
    """The percentage of the time in which the owner lets the peer compute."""
    is_throttled: bool = False
    """Whether the owner limits the peer's upload or download rate."""
    speed_class: Annotated[int, Field(ge=0, le=20)] = 0
    """log₄ of a trainer's highest tokens per second since its start, rounded down. It orders the surveyors, so it must
    seldom change."""
    is_relay: bool = False
    """Whether the owner's limits allow the peer to relay. It may still be behind a router. A bootstrap node always relays."""
    num_relayed: Count = 0
    """The number of nodes to which this one is connected only through a relay."""
    sent_bytes: Count = 0
    received_bytes: Count = 0
    carried: Credit | None = _OMITTED
    """What earlier sessions have done, and the counters of this record lack. `tokens` begins at the peer's checkpoint,
    and the other counters at 0."""

    @property
    def credit(self) -> Credit:
        """What this peer has done in all its sessions."""
        return Credit(**{name: getattr(self, name, 0) + carried for name, carried in self.carried or Credit()})

    @property
    def is_trusted(self) -> bool:
        """Whether this peer may vouch for snapshots, the time and the final model."""
        return self.certificate is None or self.certificate.invitation.kind == "trusted"

    @property
    def machine(self) -> PeerId:
        """The id of this peer's machine. Only for a stage peer does it differ from `peer`."""
        return machine_of(self.peer, self.certificate)

    @property
    def invitation(self) -> str:
        """The key of this peer's invitation. The organiser counts as an invitation of its own."""
        return self.peer if self.certificate is None else self.certificate.invitation.key


class MachineRecord(PeerRecord):
    """In a run with stages, each `join` is a machine. It runs a stage peer for each stage that it holds."""

    role: Literal["machine"] = "machine"
    offer: MachineNote | None = None
    """None until it has measured its device."""
    links: list[LinkNote] = Field(default=[], max_length=MAX_LINKS)


class CensusRecord(PeerRecord):
    """What a trusted node has counted in the whole directory (node/swarm/census.py). It is stored beside that node's own
    record, and each bucket has its own version."""

    role: Literal["census"] = "census"
    level: Level = 0
    bucket: Count = 0
    """The place of this version."""
    levels: Levels = Levels()
    count: SwarmCount = SwarmCount()
    num_trusted: Round = 0
    """The number of trusted trainers, without the author of the census."""
    ledger: LedgerState = LedgerState()
    """The ledger of the swarm."""
    end: OptionalEnd = NO_END
    leases: Leases = Leases()
    standby: list[CensusName] = Field(default=[], max_length=MAX_STANDBY)
    """The peers of this bucket that must stand by (node/swarm/standby_setter.py)."""
    verdicts: list[VerdictList] = Field(default=[], max_length=MAX_CENSUS_VERDICTS)
    """The verdicts on the peers of this bucket."""


class WeightsRecord(PeerRecord):
    """A node that keeps and checks weights."""

    round: Round = 0
    ledger: LedgerState | None = None
    """The ledger of this peer's weights. Only trusted nodes publish it, and `end`."""
    end: OptionalEnd = NO_END
    auditor: AuditorNote | None = None
    wants_state: bool = False
    """This peer has no model to start from, and asks other peers to publish a snapshot now."""
    evaluation_s: Seconds = 0.0
    """The longest time that this node has needed to measure a model's loss, including a measurement in progress."""
    verdicts: list[AuditVerdict] = Field(default=[], max_length=MAX_VERDICTS)
    """Some of this node's own. The next record has others."""


class BootstrapRecord(WeightsRecord):
    """The directory accepts it only from the run's bootstrap node. Its round is that of the approved checkpoint."""

    role: Literal["bootstrap"] = "bootstrap"
    rejected: list[Hash] = Field(default=[], max_length=MAX_REJECTED)
    """The last results that the bootstrap node has checked and not approved."""
    num_ready: Count = 0
    """While the run waits for `sync.min_peers`, the number of ready peers in the whole swarm."""
    lagging_sites: list[KnownSite] = Field(default=[], max_length=MAX_LAGGING_SITES)
    """The sites with the fewest epochs. A peer may not have met them, or may see only a part of a large swarm."""


class TrainerRecord(WeightsRecord):
    """A peer that trains one part of the model, and averages it with other peers."""

    stage: Stage | None = None
    """The pipeline stage that this peer holds; None for a whole replica."""
    step: Count = 0
    """Steps trained in this round."""
    run_started_at_s: UnixTime | None = None
    """When round 0 began, as far as this peer knows; None before it trains."""
    tokens: Count = 0
    """Tokens that this peer has trained in this run."""
    tokens_per_s: Speed = 0.0
    train_loss: Loss | None = None
    gradient_norm: Annotated[float, Field(ge=0.0, le=MAX_GRADIENT_NORM)] | None = None
    """The L2 norm of a recent step's gradient before clipping; in a pipeline, that of this peer's stage."""
    heldout_loss: Loss | None = None
    """Loss on the held-out data after `heldout_round` rounds, in nats per token."""
    heldout_round: Round | None = None
    heldout_accuracy: Annotated[float, Field(ge=0.0, le=1.0)] | None = _OMITTED
    """With DPO, the accuracy on the held-out pairs. The losses are then in nats per pair."""
    trained_at_s: UnixTime | None = _OMITTED
    measured_at_s: UnixTime | None = _OMITTED
    """When `train_loss` and `heldout_loss` were last measured, by the peer's clock. None means `sent_at_s`."""
    has_diverged: bool = False
    """Whether this peer's own measurements say so (node/rounds/divergence.py)."""

    payload_s: Seconds = 0.0
    """How long this peer's uplink needs for one payload, under its owner's limits; 0 if not measured yet."""
    round_trip_s: Seconds = 0.0
    """To a typical trusted node, without queues (node/swarm/node_clock.py); 0 if not measured yet."""
    useful_round_s: Seconds = 0.0
    """Shorter rounds would have too much overhead for this peer, even on a fast uplink (averaging/pace.py)."""
    average_fraction: Annotated[float, Field(ge=0.0, le=1.0)] | None = None
    """The mean `average_fraction` (averaging/scaling_law.py) of the last rounds; None until this peer could have a partner."""
    data_wait_fraction: Annotated[float, Field(ge=0.0, le=1.0)] = 0.0
    """The part of the last minutes in which this peer has waited for a shard, or has repeated others instead."""
    joining_s: Seconds = 0.0
    """For how long the peer's state has been `joining`. Like `data_wait_fraction`, it is only for the status page."""
    is_cut_off: bool = False
    """Whether this peer has not averaged for long, although others train. They then ignore its ledger, and it ignores theirs."""
    exchanges_ok: Count = 0
    exchanges_failed: Count = 0
    recent: list[ExchangeNote] = Field(default=[], max_length=4)
    """The last exchanges, newest last."""
    invitations: list[InvitationNote] = Field(default=[], max_length=MAX_INVITATION_NOTES)
    """Only trusted trainers publish these."""

    snapshots: list[SnapshotRef] = Field(default=[], max_length=2)
    """Newest last."""
    is_done: bool = False
    """This peer's script has stopped training before the end of the run (node/peer/stopped_script.py)."""
    ending: EndingActivity | None = None
    """What this peer does after the last round."""
    result: SnapshotRef | None = None
    """The snapshot with which this peer will leave: after the run's end, or after all trusted scripts are done."""


class FullModelRecord(TrainerRecord):
    """A trainer of a whole language model, or of a script's model."""

    role: Literal["trainer"] = "trainer"
    stage: None = None
    commitment: Commitment | None = None
    """Only public trainers publish one."""
    wanted_units: Annotated[int, Field(ge=0, le=MAX_MARKS)] = 0
    """The size that a trusted peer's lease should have; for a public peer, that of its next lease once it needs one."""
    local_losses: LocalLosses | None = None
    site: SiteNote | None = None
    """`local_losses` and `site` exist only in a run on local data."""
    awaited_site: KnownSite | None = Field(default=None, exclude_if=lambda site: site is None)
    """The site that this one waits for. A bootstrap node that has lost its home may not know it."""
    batches_hash: Annotated[int, Field(ge=0, lt=1 << 32)] = 0
    """The hash of the first batches of this peer's script; 0 if unknown. Peers with the same hash train the same batches."""


class StageRecord(TrainerRecord):
    """A stage peer."""

    role: Literal["stage"] = "stage"
    stage: Stage
    iteration: Round = 0
    """Current iteration of the pipeline."""
    forward_s: Seconds = 0.0
    """Time of this stage's forward pass for one micro-batch; 0 if not measured yet."""
    backward_s: Seconds = 0.0
    """Time of this stage's backward pass for one micro-batch; 0 if not measured yet."""
    loss_s: Seconds = 0.0
    """Time of the output head and the loss for one micro-batch, at stage 0."""
    paths: list[PathNote] = Field(default=[], max_length=MAX_PATHS)
    """At stage 0, the peers that the last finished micro-batches have visited. Only the status page uses them."""


RECORD_TYPES: Mapping[str, type[PeerRecord]] = {
    "trainer": FullModelRecord,
    "stage": StageRecord,
    "machine": MachineRecord,
    "bootstrap": BootstrapRecord,
    "census": CensusRecord,
}


def of_role[R: PeerRecord](role: type[R], records: Mapping[PeerId, PeerRecord]) -> dict[PeerId, R]:
    """The records of this class."""
    return {peer: record for peer, record in records.items() if isinstance(record, role)}


def tail_of(peer: str) -> str:
    """The `IdTail` of a peer."""
    return peer[-8:]


def census_name(peer: str) -> str:
    """The `CensusName` of a peer."""
    return peer[-12:]


def without_stage_peers(records: Mapping[PeerId, PeerRecord]) -> dict[PeerId, PeerRecord]:
    """The nodes that have a connection, a clock and a control record of their own."""
    return {peer: record for peer, record in records.items() if record.machine == record.peer}


def reads_data(stage: int | None) -> bool:
    """Whether a peer with this stage reads training data: it has the full model, or stage 0."""
    return not stage


def record_from_json(text: str) -> PeerRecord:
    """The reverse of `model_dump_json`. Raises ValueError."""
    return RECORD_TYPES[RoleTag.model_validate_json(text).role].model_validate_json(text)


def fits_into_dht(record: PeerRecord) -> bool:
    """Whether this record is small enough for `pack_record`."""
    return SIGNATURE_BYTES + len(encode_message(record)) <= MAX_VALUE_BYTES


def pack_record(record: PeerRecord, identity: Identity) -> bytes:
    """Our own record, signed: 64 bytes of signature, then the record as a msgpack map."""
    assert record.peer == identity.peer_id
    body = encode_message(record)
    data = identity.sign(_DOMAIN, body) + body
    assert len(data) <= MAX_VALUE_BYTES
    return data


# Several peers of the DHT return the same record. An entry takes 7 to 15 kB. All nodes of a scale model share the cache.
@functools.lru_cache(maxsize=512 if scale() == 1 else 8192)
def unpack_record(data: bytes, *, run: RunId) -> PeerRecord:
    """Decode a peer's record and check its signature.

    Raises:
        ProtocolError: the record is too long, malformed, of another run, or not signed by the peer that it describes.
    """
    if len(data) > MAX_VALUE_BYTES:
        raise ProtocolError(f"record longer than {MAX_VALUE_BYTES} bytes")
    signature, body = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
    fields = unpack(body)
    record = check_message(fields, RECORD_TYPES[check_message(fields, RoleTag).role])
    if record.run != run:
        raise ProtocolError("record of another run")
    if not verify(PeerId(record.peer), _DOMAIN, body, signature):
        raise ProtocolError("record not signed by the peer it describes")
    return record
