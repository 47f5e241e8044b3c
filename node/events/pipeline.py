"""Events of a peer that trains one stage of a split model."""

from dataclasses import dataclass
from typing import Literal

from node.events.event import NodeEvent

RebuiltFrom = Literal["snapshot", "published", "neighbours"]


@dataclass(frozen=True, kw_only=True)
class StageTaken(NodeEvent):
    """The peer has chosen a stage."""

    NAME = "stage"

    stage: int
    stages: int

    def sentence(self) -> str:
        return f"Training stage {self.stage} of the model, which has {self.stages} stages, numbered from 0"


@dataclass(frozen=True, kw_only=True)
class IterationDone(NodeEvent):
    """An iteration has ended. The fields are explained in `IterationStats`."""

    NAME = "iteration"
    LEVEL = "detail"

    number: int
    tokens: int
    returned: int
    lost: int
    complete: bool
    seconds: float

    def sentence(self) -> str:
        return (
            f"Iteration {self.number}: trained on {self.tokens} tokens; {self.returned} micro-batches finished, "
            f"{self.lost} were lost{'' if self.complete else '; the time limit was reached'}"
        )


@dataclass(frozen=True, kw_only=True)
class HopFailed(NodeEvent):
    """A peer did not accept a task; `kind` is the kind of pass."""

    NAME = "hop_failed"
    LEVEL = "detail"

    iteration: int
    microbatch: int
    kind: str
    peer: str
    peer_name: str
    reason: str

    def sentence(self) -> str:
        return f"Micro-batch {self.microbatch} ({self.kind}) was not accepted by {self.peer_name}: {self.reason}"


@dataclass(frozen=True, kw_only=True)
class PlanAdopted(NodeEvent):
    """The node uses a new plan."""

    NAME = "plan"
    LEVEL = "detail"

    number: int
    planner: str
    planner_name: str
    iteration_s: float
    microbatches: int
    search_s: float | None
    """How long the search took, if this peer made the plan."""

    def sentence(self) -> str:
        return f"Using plan {self.number} of {self.planner_name}; expected time per iteration: {self.iteration_s:.2f} s"


@dataclass(frozen=True, kw_only=True)
class PlanRefused(NodeEvent):
    """The plan that `peer` offers is not used."""

    NAME = "plan_refused"
    LEVEL = "detail"

    number: int
    reason: str
    peer: str

    def sentence(self) -> str:
        return f"Not using plan {self.number}: {self.reason}"


@dataclass(frozen=True, kw_only=True)
class MovingToStage(NodeEvent):
    """The peer will leave its stage after this iteration. It may join the same stage again."""

    NAME = "moving"

    stage: int
    to: int

    def sentence(self) -> str:
        if self.stage == self.to:
            return f"This peer has fallen behind; joining stage {self.to} again"
        return f"Moving from stage {self.stage} to stage {self.to}, which has less computing power"


@dataclass(frozen=True, kw_only=True)
class StageRebuilt(NodeEvent):
    """A stage without peers has weights again. `round` is the round of these weights."""

    NAME = "stage_rebuilt"

    stage: int
    round: int
    source: RebuiltFrom

    def sentence(self) -> str:
        sources: dict[RebuiltFrom, str] = {
            "snapshot": f"a copy of round {self.round}",
            "published": "the published weights",
            "neighbours": "the mean of its neighbour stages",
        }
        return f"Stage {self.stage} had no peer left; continuing from {sources[self.source]}"


@dataclass(frozen=True, kw_only=True)
class StageLost(NodeEvent):
    """A stage without peers could not be rebuilt."""

    NAME = "stage_lost"
    LEVEL = "warning"

    stage: int
    round: int

    def sentence(self) -> str:
        return f"No peer has the weights of stage {self.stage}; this stage starts again in round {self.round}"
