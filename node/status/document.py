"""The status document. The page, `/api/v1/status`, `/metrics` and the stream `/llm-node/status/5` all show its content.

node/status/summary.py builds a `StatusDocument`, and `parse_document` reads one that another node has sent. Unknown fields
are ignored. An example of a program that reads it is llm_node/status_client/fetch.py.
All lists have a maximum length, so that the document stays below MAX_DOCUMENT_BYTES in a very large swarm. Peers choose
their own names, which are shown in browsers and terminals, so characters that are not printable are replaced.
"""

import contextlib
from collections.abc import Callable
from typing import Annotated, Literal, Self

from pydantic import AfterValidator, Field, ValidationError, model_validator

from node.status.sentences import Sentence, parts_of
from protocol.deadlines import SLOW_REPLY_S
from protocol.errors import ProtocolError, VersionError
from protocol.helpers.safe_text import no_command, printable
from protocol.identity import PeerId
from protocol.run.control import RollbackTarget
from protocol.run.invitation_link import PREFIX, InvitationLink
from protocol.run.manifest import EvaluationSet
from protocol.run.private_streams import open_private, serve_private
from protocol.run.records import (
    MAX_MACHINES,
    MAX_PATHS,
    MAX_STAGES,
    ExchangeOutcome,
    Loss,
    PauseReason,
    Stage,
    Stages,
    Standing,
)
from protocol.version import WIRE_FORMAT, checked_version, upgrade_here
from protocol.wire.messages import Hash, Message, PeerIdText, read_frame, write_frame
from protocol.wire.transport import Stream, Transport, time_limit

STATUS_PROTOCOL = "/llm-node/status/5"
MAX_DOCUMENT_BYTES = 2 << 20
MAX_ATTENDANCE_NAMES = 8
MAX_NAMED_SITES = 5
MAX_PEERS = 500
"""Largest number of peers in the list. The totals include all peers."""
MAX_EXCHANGES = 50
MAX_POINTS = 600
"""Largest number of points in a curve. Longer curves are thinned evenly."""
MAX_MARKS = 200
MAX_AMENDMENTS = 100
MAX_CONTRIBUTORS = 100
MAX_INVITATIONS = 100
MAX_SAMPLE_SETS = 12
MAX_PROMPTS = 3
MAX_SAMPLE_CHARS = 400
MAX_WARNINGS = 20

PeerState = Literal[
    "joining", "waiting", "training", "finishing", "paused", "leaving", "serving", "spare", "silent", "revoked"
]
"""The state that the peer published last. silent: its records have stopped, and the last state was not `leaving`.
spare: a machine without stages, which can take over from another. finishing: it has done the last round.
revoked: the organiser has revoked its invitation or has excluded it, so its claims are not shown."""
Reason = Literal[
    PauseReason, "silent", "refused", "behind", "connection", "duty", "throttled", "slow", "resting", "held_up"
]
"""Why a peer adds less than the others. node/status/summary.py has a sentence for each."""


def _printable_lines(text: str) -> str:
    return "\n".join("\t".join(map(printable, line.split("\t"))) for line in text.split("\n"))


def display_name(name: str, peer: str) -> str:
    """A peer's name, or the last eight characters of its id if it has no name. All ids begin with the same letters."""
    return no_command(name).strip() or f"…{peer[-8:]}"


Text = Annotated[str, Field(max_length=256), AfterValidator(printable)]
ShortText = Annotated[str, Field(max_length=32), AfterValidator(printable)]
Lines = Annotated[str, Field(max_length=MAX_SAMPLE_CHARS), AfterValidator(_printable_lines)]
Version = Annotated[str, Field(max_length=256), AfterValidator(checked_version)]
"""A version of llm-node; empty if it is unknown."""
Count = Annotated[int, Field(ge=0, lt=2**80)]
"""The limit allows the sum of 63-bit counts over all peers in a store."""
Seconds = Annotated[float, Field(ge=0.0, le=1e11)]
Rate = Annotated[float, Field(ge=0.0, le=1e18)]


class RunStatus(Message):
    """The run, as its signed manifest describes it."""

    id: Hash
    name: Text
    organiser: PeerIdText
    partners: Text
    """Number of peers that each peer averages with in a round, or `all`."""
    data: Text
    parameters: Count
    total_rounds: Count
    """0 if the run has no end, or its last round is not known yet."""
    epochs: Rate | None
    """The length of the run in epochs, if it has one."""
    round_s: Seconds
    is_open: bool
    """Whether strangers can join."""
    is_custom: bool
    """Whether the peers train the organiser's own model in a script. Otherwise losses are in nats per token."""
    has_dpo: bool = False
    """Whether the run trains pairs with DPO. Losses are then in nats per pair."""
    unit: ShortText
    """What all fields with `tokens` in their name count, in the plural."""
    has_loss: bool
    """Whether the peers measure a held-out loss."""
    evaluation_set: EvaluationSet = "held-out"
    """What all fields with `heldout` in their name are measured on. A run that memorizes its data holds nothing out."""


class StageStatus(Message):
    """One stage of a pipeline."""

    stage: Count
    first_layer: Count
    last_layer: Count
    """Stage 0 also has the embedding and the head."""
    peers: Count
    """Number of machines that hold this stage."""
    microbatches_per_s: Rate
    """Forward passes per second that these peers can do together, by their own measurements."""


class MachineStatus(Message):
    """One machine of a pipeline."""

    peer: PeerIdText
    name: ShortText
    stages: Stages
    loading: Stages
    """Further stages, whose weights it does not have yet."""
    used_bytes: Count
    """The memory that both kinds of stages need with all optimizations, by the machine's estimate."""
    room_bytes: Count
    """The memory that it has for stages; 0 if not known yet."""
    compute_s: Seconds
    uplink_s: Seconds
    """How long it computes and sends for an average micro-batch of the pipeline; 0 if not measured."""


class PathStop(Message):
    """Where a micro-batch has visited a stage."""

    stage: Stage
    machine: Count
    """Index in `PipelineStatus.machines`."""


class Bottleneck(Message):
    """The resource that needs the most time per micro-batch."""

    machine: Count
    """Index in `PipelineStatus.machines`."""
    resource: Literal["compute", "uplink"]
    text: Text


class PipelineStatus(Message):
    """How the machines train a model in stages (node/status/pipeline.py)."""

    machines: Annotated[list[MachineStatus], Field(max_length=MAX_MACHINES)]
    """The machines that are online and not paused, sorted by their first stage."""
    paths: Annotated[list[Annotated[list[PathStop], Field(max_length=MAX_STAGES)]], Field(max_length=MAX_PATHS)]
    """The paths of some micro-batches that have finished lately."""
    bottleneck: Bottleneck | None
    """None unless all stages train."""
    why_waiting: Text
    """Empty unless a stage is missing."""


class Attendance(Message):
    """The trusted peers of a run that has not started (node/status/attendance.py)."""

    min_peers: Count
    num_ready: Count
    ready: Annotated[list[ShortText], Field(max_length=MAX_ATTENDANCE_NAMES)]
    """The names of some ready peers."""
    num_joining: Count
    has_public_peers: bool
    """Whether public peers are online too. They do not count."""


EndingPhase = Literal["averaging", "approving", "unapproved", "approved"]
"""unapproved: there is a final model, but the bootstrap node or all its holders are offline."""


class EndingStatus(Message):
    """The time after the last round."""

    phase: EndingPhase
    num_holders: Count
    """The peers that have the final model, or their stages of it."""
    num_peers: Count
    """The peers that take part in the ending, including those that have left."""
    text: Text
    loss: Loss | None = None
    """The held-out loss of the approved final model. None with local data, where each site has its own."""
    is_private_loss: bool = False
    """Whether `loss` is that on the bootstrap node's private text, because no trusted peer has reported one."""


class SwarmStatus(Message):
    """The whole swarm. Totals include all known peers and never fall (totals.py). Rates and numbers of peers include only
    those with a recent record. Public peers count for the round and the losses only if no trusted peer does."""

    peers: Count
    """Trainers with a recent record, including those that are joining or waiting, and spares."""
    training: Count
    paused: Count
    """Paused trainers. They are not included in `peers`."""
    attendance: Attendance | None = None
    """None unless the run waits for `sync.min_peers`."""
    awaited_sites: list[ShortText] = Field(default=[], max_length=MAX_NAMED_SITES)
    """The names of some sites that others wait for. A notice has the details of each."""
    ending: EndingStatus | None = None
    """None until the training is over."""
    round: Count
    """The round that at least half of the training peers have reached. If no peer is training, all known ones count."""
    round_left_s: Seconds | None
    """Seconds until the exchange at the end of the round; None if no peer is training."""
    run_left_s: Annotated[float, Field(ge=0.0, le=1e15)] | None
    """Seconds until the run has its final model; None for a run without end, if no peer's tokens count now, and
    between the last round and the approval."""
    done_fraction: Annotated[float, Field(ge=0.0, le=1.0)] | None
    """How much of the run is done; None for a run without end."""
    epochs: Rate | None
    """How often the trusted and verified peers have used the data; None with local data."""
    tokens_per_s: Rate
    tokens: Count
    """The tokens that count: those of trusted peers, and those that audits have confirmed of public ones. In a run without
    audits, all claims count."""
    claimed_tokens: Count = 0
    """What all contributors claim together."""
    train_loss: Loss | None
    """Median over the training peers."""
    gradient_norm: Rate | None = None
    """The gradient norm of the whole model before clipping, from the median of each stage's training peers."""
    heldout_loss: Loss | None
    """Mean over peers at the newest round that at least half of them have measured."""
    heldout_round: Count | None
    heldout_age_s: Seconds | None = None
    """Seconds since the newest of these measurements."""
    heldout_accuracy: Rate | None = None
    """With DPO, the mean of these peers' accuracies on the held-out pairs."""
    lowest_trusted_loss: Loss | None
    """The lowest held-out loss of a trusted peer in that round. The notice about overfitting compares these."""
    has_diverged: bool
    """Whether most trusted peers say so. The losses are then their medians, however high."""
    exchanges_ok: Count
    exchanges_failed: Count
    """Sums over the peers. Both partners count an average, and a failure may be counted by one or by both."""
    exchanges_averaged: Count = 0
    """The exchanges with an average, each counted once."""
    sent_bytes: Count
    received_bytes: Count


class PeerStatus(Message):
    """One peer as its newest signed record describes it. In the whole document, a machine with stages counts as one peer."""

    peer: PeerIdText
    name: Text
    role: Literal["trainer", "bootstrap"]
    state: PeerState
    version: Version
    stages: Stages
    """The pipeline stages that it holds or loads."""
    round: Count
    step: Count
    tokens: Count
    tokens_per_s: Rate
    train_loss: Loss | None
    heldout_loss: Loss | None
    heldout_round: Count | None
    train_loss_age_s: Seconds = 0.0
    heldout_age_s: Seconds = 0.0
    """Seconds since each loss was measured."""
    sent_bytes: Count
    received_bytes: Count
    exchanges_ok: Count
    exchanges_failed: Count
    num_relayed: Count
    """The number of nodes that the peer reaches only through a relay; 0 if all its connections are direct."""
    age_s: Seconds
    """Seconds since the newest record arrived, by the collector's clock."""
    reason: Reason | None
    why: Text
    """The reason as a sentence."""
    standing: Standing
    """Whether the peer is trusted or verified, or why not."""
    has_final_model: bool = False
    """Whether it has the whole approved final model."""


class Contributor(Message):
    """All peers, present or gone, that use one name and one invitation. The name and the tokens are their own claims."""

    name: ShortText
    invitation: ShortText
    """The name that the organiser has given the invitation."""
    is_trusted: bool
    is_verified: bool
    """Whether these public peers have passed their last audit by a trusted node. Other peers get a separate entry."""
    peers: Count
    tokens: Count


class SiteStatus(Message):
    """The result of one site in a run on local data. See `SiteNote` for the fields."""

    name: ShortText
    data_tokens: Count
    epochs: Rate
    first_loss: Loss | None
    loss: Loss | None
    """After the end of the run, that of the final model; None if the site has not measured it."""
    loss_age_s: Seconds | None = None
    """Seconds since `loss` was measured; None after the end of the run."""
    problem: Text
    """Why the site is badly served, and the remedy; empty if it is not."""


class InvitationStatus(Message):
    """What became of an invitation's recent updates, as the trusted peers report it (node/status/reports.py)."""

    key: ShortText
    """The last 8 characters of its key."""
    name: ShortText
    is_trusted: bool
    used: Count
    refused: Count
    waited: Count
    """Updates that a trusted peer waited for, but that did not arrive."""
    is_harmful: bool
    num_harmful_peers: Count
    """The invitation's peers with a valid `harmful` verdict. The invitation as a whole may still be useful."""
    is_revoked: bool = False
    num_revoked_peers: Count = 0
    """The invitation's machines that are revoked with it, or that the organiser has excluded one by one."""

    @property
    def num_updates(self) -> int:
        """The sum of the three counts."""
        return self.used + self.refused + self.waited


class ExchangeStatus(Message):
    """How one exchange ended, as `peer` reports it."""

    peer: PeerIdText
    name: Text
    partner: PeerIdText | None
    partner_name: Text
    round: Count
    outcome: ExchangeOutcome
    seconds: Annotated[float, Field(ge=0.0, le=1e6)]
    age_s: Seconds = 0.0
    """Seconds since the report arrived."""


class CurvePoint(Message):
    """Some fields of `SwarmStatus` at the Unix time `at_s`. Each held-out loss is in only one point, that of its round."""

    at_s: Seconds
    round: Count
    tokens: Count
    tokens_per_s: Rate
    training: Count
    train_loss: Loss | None
    heldout_loss: Loss | None
    heldout_round: Count | None
    lowest_trusted_loss: Loss | None
    is_discarded: bool = False
    """Whether a rollback has discarded this training."""


class CurveMark(Message):
    """Something that happened at the Unix time `at_s`, and may explain a change in the curve."""

    at_s: Seconds
    kind: Literal["joined", "left", "revoked", "rollback"]
    name: ShortText
    """The name of the peer; for a rollback, the round from which the run goes on."""
    target: RollbackTarget | None = None
    """Only for a rollback."""


class Curve(Message):
    """The course of the run, oldest first."""

    points: Annotated[list[CurvePoint], Field(max_length=MAX_POINTS)] = Field(default=[])
    marks: Annotated[list[CurveMark], Field(max_length=MAX_MARKS)] = Field(default=[])
    num_rollbacks: Count = 0
    """The rollbacks that this curve takes into account."""

    @property
    def kept_points(self) -> list[CurvePoint]:
        """The points of the model that goes on."""
        return [point for point in self.points if not point.is_discarded]

    @property
    def rollbacks(self) -> list[CurveMark]:
        """The marks of the rollbacks."""
        return [mark for mark in self.marks if mark.kind == "rollback"]


Verdict = Literal["too_early", "unmeasured", "unknown", "yes", "not_yet", "setback", "diverged"]
"""unmeasured: there is no loss since the last rollback. unknown: the peers report no loss that would show it."""


class Learning(Message):
    """Whether the model that goes on learns (node/status/learning.py)."""

    verdict: Verdict = "too_early"
    first_loss: Loss | None = None
    best_loss: Loss | None = None
    loss: Loss | None = None
    """The losses that were compared; None unless the verdict is yes, not_yet or setback."""


class AmendmentStatus(Message):
    """A change of the run's settings."""

    from_round: Count
    text: Text


class Sample(Message):
    """What the model wrote after a prompt."""

    prompt: Lines
    text: Lines


class SampleSet(Message):
    """The samples of one approved checkpoint."""

    round: Count
    checkpoint: Hash
    """SHA-256 of the ids of its snapshots."""
    is_chat: bool
    """Whether the prompts are questions. Otherwise each text continues its prompt."""
    samples: Annotated[list[Sample], Field(min_length=1, max_length=MAX_PROMPTS)]
    made_at_s: Seconds | None = None
    """The Unix time at which they were written, if it is known."""


SampleSets = Annotated[list[SampleSet], Field(max_length=MAX_SAMPLE_SETS)]


class JoinInstructions(Message):
    """How to join an open run, and what a peer needs for it."""

    link: Annotated[str, Field(pattern=f"^{PREFIX}[0-9A-Za-z]+$", max_length=4096)]
    """The run's public invitation link. Visitors paste it into a shell, so only letters and digits are allowed."""
    memory_bytes: Count
    disk_bytes: Count
    download_bytes: Count
    """What a peer downloads before its first step."""
    daily_bytes: Count
    """The most traffic in a day, in each direction."""
    run_s: Seconds | None = None
    """How long the run takes, if that is less than a day. Then `daily_bytes` is the traffic of all of it."""


BottleneckKind = Literal["sites", "data", "relays", "uplinks", "weights", "audits", "none"]


class SwarmBottleneck(Sentence):
    """What slows the swarm down now (node/status/bottlenecks.py)."""

    kind: BottleneckKind


NoticeKind = Literal[
    "diverged",
    "attendance",
    "site_wait",
    "site_problem",
    "all_spent",
    "harm",
    "overfitting",
    "standby",
    "saturated",
    "too_short",
    "no_audits",
    "none_verified",
    "old_versions",
]


class Notice(Sentence):
    """A problem of the whole run, and its remedy (node/status/notices.py)."""

    kind: NoticeKind
    subject: ShortText = ""
    """The name of the site, or the end of the invitation's key, that the notice is about."""


def notice(kind: NoticeKind, template: str, /, *, subject: str = "", **values: object) -> Notice:
    """A notice from a template of `parts_of`."""
    return Notice(kind=kind, subject=subject, parts=parts_of(template, **values))


class StatusDocument(Message):
    """The whole document."""

    format: Annotated[int, Field(ge=WIRE_FORMAT, le=WIRE_FORMAT)] = WIRE_FORMAT
    version: Version
    """The version of llm-node on the node that has built this document."""
    generated_at_s: Seconds
    """Unix time by the collector's clock."""
    run: RunStatus
    swarm: SwarmStatus
    stages: Annotated[list[StageStatus], Field(max_length=MAX_STAGES)]
    """The stages in order; empty if every peer trains the full model."""
    pipeline: PipelineStatus | None
    bottlenecks: list[SwarmBottleneck] = Field(default=[], max_length=5)
    """Empty before and after the rounds, if no peer counts or waits, and for a model in stages."""
    peers: Annotated[list[PeerStatus], Field(max_length=MAX_PEERS)]
    exchanges: Annotated[list[ExchangeStatus], Field(max_length=MAX_EXCHANGES)]
    """Newest first."""
    notices: Annotated[list[Notice], Field(max_length=MAX_WARNINGS)]
    warnings: Annotated[list[Text], Field(max_length=MAX_WARNINGS)]
    contributors: Annotated[list[Contributor], Field(max_length=MAX_CONTRIBUTORS)]
    """Most tokens first."""
    sites: list[SiteStatus] = Field(default=[], max_length=MAX_PEERS)
    """Only with local data. Those with a problem come first."""
    invitations: Annotated[list[InvitationStatus], Field(max_length=MAX_INVITATIONS)]
    """Harmful ones first, then those with revocations."""
    amendments: Annotated[list[AmendmentStatus], Field(max_length=MAX_AMENDMENTS)]
    """Oldest first."""
    curve: Curve
    learning: Learning = Learning()
    samples: SampleSets = Field(default=[])
    """Oldest first."""
    join: JoinInstructions | None = None
    """None unless the run is open."""

    @model_validator(mode="after")
    def _check_link(self) -> Self:
        """Peers show the bootstrap node's invitation link on their own pages, so it must not lead to another run or grant trust."""
        if self.join is not None:
            try:
                link = InvitationLink.decode(self.join.link)
            except ProtocolError as error:
                raise ValueError(str(error)) from None
            if link.run != self.run.id or link.ticket.invitation.kind != "public":
                raise ValueError("not a public invitation link of this run")
        return self


class _AnyDocument(Message):
    """What the documents of all formats have."""

    format: int


def encode_document(document: StatusDocument) -> bytes:
    """The document as UTF-8 JSON."""
    data = document.model_dump_json().encode()
    assert len(data) <= MAX_DOCUMENT_BYTES, "the status document is too large; its lists need lower limits"
    return data


def parse_document(data: bytes) -> StatusDocument:
    """Check a document that a peer sent.

    Raises:
        VersionError: of another format.
        ProtocolError: too large, not JSON, or not in this schema.
    """
    if len(data) > MAX_DOCUMENT_BYTES:
        raise ProtocolError(f"status document exceeds {MAX_DOCUMENT_BYTES} bytes")
    try:
        return StatusDocument.model_validate_json(data)
    except ValidationError as error:
        _check_format(data)
        problem = error.errors(include_url=False, include_input=False, include_context=False)[0]
        where = ".".join(part if isinstance(part, str) and part.isidentifier() else "#" for part in problem["loc"][:4])
        raise ProtocolError(f"status document: {where or 'document'}: {problem['type']}") from None


def _check_format(data: bytes) -> None:
    """Raise VersionError if a document has another format."""
    found = WIRE_FORMAT
    with contextlib.suppress(ValidationError):
        found = _AnyDocument.model_validate_json(data).format
    if found > WIRE_FORMAT:
        raise VersionError(upgrade_here("that node's status has a newer format"))
    if found < WIRE_FORMAT:
        raise VersionError("that node's status has an older format; its owner must upgrade llm-node")


def serve_status(transport: Transport, get_document: Callable[[], StatusDocument]) -> None:
    """Send the current document as one frame to each member that opens a stream `STATUS_PROTOCOL`."""

    async def handle(stream: Stream) -> None:
        payload = encode_document(get_document())
        async with time_limit(SLOW_REPLY_S, f"the peer did not read the status document within {SLOW_REPLY_S:.0f} s"):
            await write_frame(stream, payload)

    serve_private(transport, STATUS_PROTOCOL, handle)


async def ask_for_status(transport: Transport, peer: PeerId) -> StatusDocument:
    """The checked status document of another node.

    Raises:
        LlmNodeError: the node cannot be reached, refuses us, is too slow, or has sent an invalid document.
    """
    async with (
        time_limit(SLOW_REPLY_S, f"the peer did not send its status document within {SLOW_REPLY_S:.0f} s"),
        open_private(transport, peer, STATUS_PROTOCOL) as stream,
    ):
        return parse_document(await read_frame(stream, max_bytes=MAX_DOCUMENT_BYTES))
