"""Events of a training peer, from its first round to the end of the run."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Self

from node.events.data import WaitingForData
from node.events.event import NodeEvent, loss_clause, peer_name, peers_in_words
from node.units import loss_text
from protocol.identity import PeerId
from protocol.run.records import ExchangeNote, ExchangeOutcome, PeerRecord


@dataclass(frozen=True, kw_only=True)
class CheckingGpu(NodeEvent):
    """The GPU's results and speed are measured before it trains."""

    NAME = "checking_gpu"

    device: str

    def sentence(self) -> str:
        return f"Checking the results and the speed of {self.device}; with compiling, this can take a few minutes"


@dataclass(frozen=True, kw_only=True)
class RoundsStarted(NodeEvent):
    """Training begins."""

    NAME = "training"
    ENDS = WaitingForData

    round: int

    def sentence(self) -> str:
        return f"Training from round {self.round}"


@dataclass(frozen=True, kw_only=True)
class TrainingStarted(RoundsStarted):
    """Training of our decoder begins, with these settings."""

    device: str
    precision: str
    optimizer: str
    micro_batch_size: int | None
    savings: list[str]
    compiles: bool

    def sentence(self) -> str:
        return (
            f"Training from round {self.round} on {self.device} in {self.precision}; optimizer: {self.optimizer}; "
            f"micro-batch size: {self.micro_batch_size}"
            + (f"; with {', '.join(self.savings)}" if self.savings else "")
            + ("; with compiling" if self.compiles else "")
        )


@dataclass(frozen=True, kw_only=True)
class StepDone(NodeEvent):
    """One inner step is done. `step` counts from the beginning of the round."""

    NAME = "step"

    round: int
    step: int
    loss: float | None


@dataclass(frozen=True, kw_only=True)
class LossMeasured(NodeEvent):
    """The held-out loss after `round` rounds. If the run has several sources, `sources` has the loss of each."""

    NAME = "validation"
    LEVEL = "detail"

    round: int
    loss: float
    sources: dict[str, float] | None = None

    def sentence(self) -> str:
        each = ", ".join(f"{name} {loss:.3f}" for name, loss in (self.sources or {}).items())
        return f"Round {self.round}: held-out loss {loss_text(self.loss)}" + (f" ({each})" if each else "")


@dataclass(frozen=True, kw_only=True)
class ExchangeEnded(NodeEvent):
    """An exchange has ended. The fields are those of `ExchangeNote`, and the result of `peer_name`."""

    NAME = "exchange"
    LEVEL = "detail"

    round: int
    partner: str | None
    outcome: ExchangeOutcome
    seconds: float
    partner_name: str = ""

    def sentence(self) -> str:
        partner = self.partner_name or "the partner"
        outcomes: dict[ExchangeOutcome, str] = {
            "averaged": f"averaged with {partner} in {self.seconds:.1f} s",
            "clipped": f"averaged with {partner} in {self.seconds:.1f} s; its weights differ a lot and count less",
            "refused": f"refused the weights of {partner}, because they are old, too far from ours or raise the loss",
            "alone": "no partner was free",
            "timeout": f"{partner} did not finish in time; training goes on without this exchange",
            "lost": f"the connection to {partner} was lost; training goes on without this exchange",
        }
        return f"Round {self.round}: {outcomes[self.outcome]}"

    @classmethod
    def of(cls, note: ExchangeNote, records: Mapping[PeerId, PeerRecord]) -> Self:
        """The event for a note in the peer's record."""
        name = "" if note.partner is None else peer_name(note.partner, records)
        return cls(
            round=note.round, partner=note.partner, outcome=note.outcome, seconds=note.seconds, partner_name=name
        )


@dataclass(frozen=True, kw_only=True)
class TrainingDiverged(NodeEvent):
    """The weights were not finite at the end of a round."""

    NAME = "diverged"
    LEVEL = "warning"

    round: int

    def sentence(self) -> str:
        return f"Training diverged in round {self.round}; continuing from the weights before that round"


@dataclass(frozen=True, kw_only=True)
class RunDiverged(NodeEvent):
    """The held-out loss stays far too high. `loss` is None if it or the weights are not finite."""

    NAME = "run_diverged"
    LEVEL = "warning"
    IS_LASTING = True

    loss: float | None
    is_custom: bool

    def sentence(self) -> str:
        sign = (
            "the loss is not finite" if self.loss is None else f"the held-out loss has risen to {loss_text(self.loss)}"
        )
        return f"Training has diverged: {sign}. {divergence_remedy(is_custom=self.is_custom)}"


@dataclass(frozen=True, kw_only=True)
class RunRecovered(NodeEvent):
    """The loss has fallen again, or the diverged weights were replaced."""

    NAME = "run_recovered"
    ENDS = RunDiverged

    def sentence(self) -> str:
        return "Training has recovered from its divergence"


@dataclass(frozen=True, kw_only=True)
class FinalAveragingStarted(NodeEvent):
    """The last round is done."""

    NAME = "final_averaging"

    peers: int

    def sentence(self) -> str:
        return f"The last round is done; averaging with {peers_in_words(self.peers)} to end with one common model"


@dataclass(frozen=True, kw_only=True)
class RunFinished(NodeEvent):
    """The final model is saved."""

    NAME = "finished"

    loss: float | None
    agreed: bool
    """Whether another peer has the same model, or this peer has trained alone."""
    holders: int
    peers: int
    """Of the `peers` that have reached the end of the run, `holders` have this peer's model. Both include this peer."""
    sees_all: bool
    """False in a large swarm, where the counts cover only a part of it."""

    def sentence(self) -> str:
        if not self.agreed:
            outcome = "The run has ended. This peer has no model in common with the others and keeps its own"
        elif self.peers == 1:
            outcome = "The run has ended"
        elif self.holders == self.peers and self.sees_all:
            outcome = "The run has ended and all peers hold the same model"
        else:
            known = "" if self.sees_all else " that this peer sees"
            outcome = (
                f"The run has ended. {self.holders} of the {self.peers} peers{known} hold the same model as this one"
            )
        return outcome + loss_clause(self.loss)


@dataclass(frozen=True, kw_only=True)
class HandingOver(NodeEvent):
    """The peer waits at most `seconds` until the bootstrap node has the final model."""

    NAME = "handing_over"

    seconds: float

    def sentence(self) -> str:
        return (
            f"The run is over; staying up to {self.seconds:.0f} s, until the bootstrap node has downloaded and checked "
            "the final weights"
        )


@dataclass(frozen=True, kw_only=True)
class WaitingForTrainers(NodeEvent):
    """The script has stopped training, but other peers have not."""

    NAME = "waiting_for_trainers"
    LEVEL = "warning"

    def sentence(self) -> str:
        return "This script has finished. It waits for the other peers, so that all get the same model; Ctrl-C ends the wait"


@dataclass(frozen=True, kw_only=True)
class ResultKept(NodeEvent):
    """The last trainers leave before the end of the run, and the bootstrap node has approved their weights."""

    NAME = "result_kept"

    def sentence(self) -> str:
        return "No peer trains any more. The bootstrap node has the newest weights"


@dataclass(frozen=True, kw_only=True)
class ResultNotKept(NodeEvent):
    """The last trainers leave before the end of the run, but the bootstrap node lacks their weights."""

    NAME = "result_not_kept"
    LEVEL = "warning"

    def sentence(self) -> str:
        return (
            "The bootstrap node has not received the newest weights; start this script again when that node is online"
        )


@dataclass(frozen=True, kw_only=True)
class SameBatchesFound(NodeEvent):
    """The script of the peer called `name` began with the same batches as ours."""

    NAME = "same_batches"
    LEVEL = "warning"

    name: str

    def sentence(self) -> str:
        return (
            f"This script trains on the same batches as {self.name}, so averaging gains nothing; shuffle the data with "
            "Swarm.sampler, or seed its random order with Swarm.seed"
        )


@dataclass(frozen=True, kw_only=True)
class NewRunFound(NodeEvent):
    """The organiser has replaced this run by the one called `name`."""

    NAME = "new_run"

    name: str

    def sentence(self) -> str:
        return f"The organiser has started a new run: {self.name}. Saving, then joining it"


@dataclass(frozen=True, kw_only=True)
class StopRequested(NodeEvent):
    """The owner has stopped the peer."""

    NAME = "leaving"

    def sentence(self) -> str:
        return "Saving and leaving; Ctrl-C again quits at once"


def divergence_remedy(*, is_custom: bool) -> str:
    """What to do about a run that has diverged. Volunteers read it too, so its command is not completed for their home."""
    setting = "in the script" if is_custom else "(amend --lr)"
    return f"The organiser should set a lower learning rate {setting} and roll back, or start a new run"
