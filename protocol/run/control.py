"""The control record: everything about a run that its organiser can change.

The manifest never changes. The control record is numbered and signed by the organiser. Every node stores and passes on
the newest one (node/swarm/control_gossip.py). While the organiser is offline, the last record stays valid.
"""

import contextlib
import hashlib
from typing import Annotated, Self, cast

from pydantic import Field

from protocol.errors import ProtocolError, UserError, VersionError
from protocol.identity import SIGNATURE_BYTES, Identity, PeerId, verify
from protocol.run.amendments import (
    MAX_DATA_NOTES,
    MAX_LENGTH_CHANGES,
    MAX_RATE_CHANGES,
    DataChange,
    DataNote,
    LengthChange,
    RateChange,
)
from protocol.run.invitations import Signature, Ticket
from protocol.run.manifest import Manifest, SyncSpec
from protocol.run.records import LedgerState, Loss, Round, SnapshotRef, UnixTime
from protocol.run.round_times import MAX_PACE_CHANGES, PaceChange
from protocol.run.upgrades import Fields, upgrade_control
from protocol.version import STORED_FORMAT, VERSION, VERSION_PATTERN, is_older, upgrade_here
from protocol.wire.messages import (
    MAX_MESSAGE_BYTES,
    Count,
    Hash,
    Message,
    PeerIdText,
    check_message,
    decode_message,
    pack,
    unpack,
)

MAX_REVOKED = 450
"""With this many revoked invitations and peers, a record still fits into one message."""
MAX_CONTROL_BYTES = SIGNATURE_BYTES + MAX_MESSAGE_BYTES
MAX_MIRRORS = 4
MAX_MIRROR_CHARS = 200
MIRROR_PATTERN = r"^https?://([A-Za-z0-9_.-]+|\[[0-9A-Fa-f:.]+\])(:[0-9]{1,5})?(/[A-Za-z0-9_.~%+=,:@/-]*)?$"
MirrorUrl = Annotated[str, Field(max_length=MAX_MIRROR_CHARS, pattern=MIRROR_PATTERN)]
MAX_RELAY_ADDRESSES = 2
MAX_RELAY_CHARS = 177
"""A path of 120 characters and a peer id. With the id of a peer added, it fits into that peer's record."""
RelayAddress = Annotated[str, Field(max_length=MAX_RELAY_CHARS)]
_DOMAIN = "control"
_REVOCATIONS_DOMAIN = "revocations"


class Approved(Message):
    """Weights of the full model that the bootstrap node has read and checked."""

    parts: Annotated[list[SnapshotRef], Field(min_length=1, max_length=64)]
    """One snapshot for each stage; a single one if the model is not split."""
    loss: Loss | None
    """On the bootstrap node's private text, in nats per token; None for a custom model."""
    has_all_steps: bool = False
    """Whether its peers have stopped with exactly these weights. A regular snapshot lacks their latest steps."""

    @property
    def ledger(self) -> LedgerState:
        """The ledger of the first stage, which reads the data."""
        return self.parts[0].ledger

    @property
    def id(self) -> str:
        """One hash for the weights of all parts."""
        return hashlib.sha256("".join(part.root for part in self.parts).encode()).hexdigest()

    @property
    def round(self) -> int:
        """The round of the oldest part."""
        return min(part.round for part in self.parts)


class FinalModel(Message):
    """The organiser's statement that the run has ended, and with which weights."""

    model: Hash
    """`Approved.id` of the approved checkpoint."""
    num_rounds: Round
    num_units: Count
    """The rounds and the work units that the run has reached. A final model that is an earlier checkpoint has fewer."""


class RollbackTarget(Message):
    """The checkpoint to which a rollback has returned. `Control.approved` soon names a later one."""

    round: Round = 0
    approved_at_s: UnixTime | None = None
    """A time at which it was the current checkpoint; None for the initial weights. Earlier rollbacks may have repeated
    its round, so the round alone does not identify it."""


class Control(Message):
    """One version of the control record."""

    run: Hash
    number: Annotated[int, Field(ge=0, lt=1 << 40)] = 0
    """Grows with every change, so the record with the higher number counts. It is 0 until a node has received a record."""
    started_at_s: UnixTime | None = None
    """When round 0 began. Pauses move this later, so no peer may count from an earlier time (run_time.py)."""
    has_started: bool = False
    """Whether the wait for `sync.min_peers` is over. This is never taken back."""
    is_paused: bool = False
    """Whether the bootstrap node sees no training peer."""
    last_round: Round = 0
    """After `llm-node finish`, the number of rounds after which the run ends; otherwise 0."""
    decay_from_round: Round = 0
    """After `llm-node finish`, the round in which the learning rate begins to decay."""
    data_end_round: Round = 0
    """`EndNote.data_end_round`, for nodes that see no trusted trainer."""
    revoked: list[PeerIdText] = Field(default=[], max_length=MAX_REVOKED)
    """Keys of invitations, and ids of peers."""
    approved: Approved | None = None
    """The newest approved checkpoint."""
    final: FinalModel | None = None
    """None until the run has ended. A rollback or a new length takes it back."""
    num_rollbacks: Round = 0
    """When this grows, all peers continue from `approved`."""
    rollback: RollbackTarget | None = None
    """The target of the last rollback. Records of stored formats up to 27 lack it."""
    lost_shards: Hash | None = None
    """A blob that lists the shards which the bootstrap node has lost. Peers read other shards in their place."""
    mirrors: list[MirrorUrl] = Field(default=[], max_length=MAX_MIRRORS)
    """Web servers with the run's files (protocol/blobs/mirrors.py)."""
    relay: list[RelayAddress] = Field(default=[], max_length=MAX_RELAY_ADDRESSES)
    """The addresses of the run's relay server (protocol/libp2p/relay_server.py), if it has one."""
    open_ticket: Ticket | None = None
    """In an open run, the public invitation that every node hands out."""
    shares_secrets: bool = False
    """Whether the organiser has agreed that members get data with possible secrets. This is never taken back."""
    has_later_secrets: bool = False
    """Whether a later part of the data has possible secrets. This counts like the manifest's `data.has_possible_secrets`."""
    rate_changes: list[RateChange] = Field(default=[], max_length=MAX_RATE_CHANGES)
    """The amendments of the learning rate, oldest first."""
    length_changes: list[LengthChange] = Field(default=[], max_length=MAX_LENGTH_CHANGES)
    """The last amendments of the length, oldest first. The newest one holds."""
    num_length_changes: Round = 0
    """When this grows, the ends that peers have proposed no longer count."""
    data: DataChange | None = None
    """None while the run has only the data of its manifest."""
    data_notes: list[DataNote] = Field(default=[], max_length=MAX_DATA_NOTES)
    """The last amendments of the data, oldest first."""
    pace_changes: list[PaceChange] = Field(default=[], max_length=MAX_PACE_CHANGES)
    """The amendments of the length of rounds, oldest first."""
    pace_adapts: bool | None = None
    """Replaces `sync.pace_adapts`, unless it is None."""
    min_version: Annotated[str, Field(pattern=VERSION_PATTERN)] = "0.0.0"
    """Nodes with an older llm-node leave the run. A bootstrap node raises this to its WIRE_FORMAT_SINCE."""

    @classmethod
    def initial(cls, manifest: Manifest) -> Self:
        """What holds before any record has arrived."""
        return cls(run=manifest.run_id)

    @property
    def has_ended(self) -> bool:
        """Whether the run has a final model."""
        return self.final is not None

    def with_approved(self, approved: Approved | None) -> Self:
        """A copy with another checkpoint. A final model that names other weights is taken back."""
        is_final = self.final is not None and approved is not None and approved.id == self.final.model
        return self.model_copy(update={"approved": approved, "final": self.final if is_final else None})

    @property
    def reached_round(self) -> int:
        """The round of the approved checkpoint, or the one at which the run has ended."""
        if self.final is not None:
            return self.final.num_rounds
        return 0 if self.approved is None else self.approved.round

    @property
    def is_understood(self) -> bool:
        """Whether this version of llm-node may take part in the run."""
        return not is_older(VERSION, self.min_version)

    def check_understood(self) -> None:
        """Raise VersionError unless `is_understood`."""
        if not self.is_understood:
            raise VersionError(upgrade_here(f"the run now needs version {self.min_version}"))

    def length(self, manifest: Manifest) -> LengthChange | SyncSpec:
        """The object whose `total_tokens`, `total_s` and `total_epochs` hold now."""
        return self.length_changes[-1] if self.length_changes else manifest.sync

    def awaits_peers(self, manifest: Manifest) -> bool:
        """Whether no peer may train yet."""
        return manifest.sync.min_peers > 1 and not self.has_started

    def withholds_data(self, manifest: Manifest) -> bool:
        """Whether the data has possible secrets, and must stay on the organiser's machine."""
        if manifest.kind == "custom" or self.shares_secrets:
            return False
        return manifest.data.has_possible_secrets or self.has_later_secrets

    def check_may_publish(self, manifest: Manifest) -> None:
        """Raise UserError if the run's data, or a model that may repeat it, must stay on this machine."""
        if self.withholds_data(manifest):
            raise UserError(
                f"the data of {manifest.name} has possible secrets; if others may read them, first run "
                "`llm-node amend --share-secrets`"
            )

    def has_default_length(self, manifest: Manifest) -> bool:
        """Whether `init` has chosen the length, and the organiser has amended neither length nor data."""
        is_amended = self.data_notes or any(change.worth is None for change in self.length_changes)
        return 0 < manifest.sync.total_tokens <= manifest.sync.max_tokens and not is_amended

    def has_automatic_length(self, manifest: Manifest) -> bool:
        """Whether the bootstrap node fits the length to the swarm."""
        return self.has_default_length(manifest) and manifest.sync.total_tokens < manifest.sync.max_tokens

    def has_automatic_pace(self, manifest: Manifest) -> bool:
        """Whether the bootstrap node chooses the length of the rounds."""
        return manifest.sync.pace_adapts if self.pace_adapts is None else self.pace_adapts

    @property
    def admits_strangers(self) -> bool:
        """Whether the run is open, and its open invitation has not been revoked."""
        return self.open_ticket is not None and self.open_ticket.invitation.key not in self.revoked


class SignedRevocations(Message):
    """The only part of a control record that a revoked peer gets. It has its own signature, so no other node can exclude a peer."""

    revoked: list[PeerIdText] = Field(default=[], max_length=MAX_REVOKED)
    revoked_signature: Signature

    def is_of(self, manifest: Manifest) -> bool:
        """Whether the organiser has signed this list for this run."""
        content = _revocations_content(manifest.run_id, self.revoked)
        return verify(PeerId(manifest.organiser), _REVOCATIONS_DOMAIN, content, self.revoked_signature)


def _revocations_content(run: str, revoked: list[str]) -> bytes:
    return pack([run, *revoked])


def revocations_in(signed_control: bytes) -> SignedRevocations | None:
    """The revocations in a signed control record; None if there is no record."""
    try:
        return decode_message(signed_control[SIGNATURE_BYTES:], SignedRevocations)
    except ProtocolError:
        return None


def pack_control(control: Control, organiser: Identity) -> bytes:
    """The signed record: 64 bytes of signature, then the record as a msgpack map, with the fields of `SignedRevocations`."""
    signature = organiser.sign(_REVOCATIONS_DOMAIN, _revocations_content(control.run, control.revoked))
    body = pack(control.model_dump() | {"revoked_signature": signature})
    assert len(body) <= MAX_MESSAGE_BYTES
    return organiser.sign(_DOMAIN, body) + body


def unpack_control(data: bytes, manifest: Manifest) -> Control:
    """Decode a control record and check its signature.

    Raises:
        ProtocolError: the record is malformed, of another run, or not signed by the organiser.
    """
    signature, body = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
    control = decode_message(body, Control)
    if control.run != manifest.run_id:
        raise ProtocolError("control record of another run")
    if not verify(PeerId(manifest.organiser), _DOMAIN, body, signature):
        raise ProtocolError("control record not signed by the organiser")
    if manifest.format < STORED_FORMAT:
        with contextlib.suppress(LookupError, TypeError):  # no version has written such a record
            control = check_message(upgrade_control(cast(Fields, unpack(body))), Control)
    if control.approved is not None and len(control.approved.parts) != len(manifest.parts):
        raise ProtocolError("the approved checkpoint has another number of stages")
    if control.final is not None and (control.approved is None or control.approved.id != control.final.model):
        raise ProtocolError("the final model is not the approved checkpoint")
    if control.data is not None and manifest.shard_index is None:
        raise ProtocolError("a run on the volunteers' own data cannot get other data")
    return control
