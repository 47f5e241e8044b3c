"""What planning starts from (`Costs`, `Case`), its result (`Plan`), and the rules for the paths of micro-batches.

A micro-batch starts in stage 0, visits `path_length` different stages, and returns along the same path with its
gradient. The stages are visited roughly in order, by the rules of SkipPipe's published code (arXiv 2502.19913):

- A step leads at most four stages beyond the furthest stage reached so far.
- At most twice, a step leads back to the stage right before the furthest one.

A path through all stages visits them strictly in order. This is an ordinary pipeline, and computes the unsplit model.
Live swarms have stricter rules, which cost less loss (`PipelineSpec.patterns`).

All times are seconds per micro-batch. node/pipeline/planning/simulate.py computes how long an iteration takes with a plan.
"""

import functools
import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, Self

from pydantic import BaseModel, ConfigDict, Field, ValidationError, field_validator, model_validator
from pydantic.types import NonNegativeFloat, PositiveFloat, PositiveInt

from protocol.errors import UserError, first_problem

MAX_NODES = 4096
MAX_STAGES = 64
MAX_SWAPS = 2
MAX_STEP = 4
MAX_ORDERS = 50_000
MAX_FILE_BYTES = 256 << 20

Partition = tuple[tuple[int, ...], ...]


def is_order(stages: Sequence[int], num_stages: int, fixed_stages: int = 0) -> bool:
    """Whether a micro-batch may visit these stages in this order. See `Case` for `fixed_stages`."""
    first = list(range(max(fixed_stages, 1)))
    if list(stages[: len(first)]) != first or len(set(stages)) != len(stages):
        return False
    if len(stages) == num_stages:
        return list(stages) == sorted(stages)
    furthest = num_swaps = 0
    for stage in stages[1:]:
        num_swaps += stage < furthest
        if not furthest - 1 <= stage <= furthest + MAX_STEP:
            return False
        furthest = max(furthest, stage)
    return num_swaps <= (0 if fixed_stages else MAX_SWAPS)


@functools.cache
def orders(num_stages: int, path_length: int, fixed_stages: int = 0) -> tuple[tuple[int, ...], ...]:
    """All allowed orders of `path_length` stages. See `Case` for `fixed_stages`.

    Raises:
        UserError: there are more than MAX_ORDERS of them.
    """
    if path_length == num_stages:
        return (tuple(range(num_stages)),)

    def continued(so_far: tuple[int, ...], furthest: int, num_swaps: int) -> Iterator[tuple[int, ...]]:
        if len(so_far) == path_length:
            yield so_far
            return
        for stage in range(max(1, furthest - 1), min(num_stages, furthest + MAX_STEP + 1)):
            swaps = num_swaps + (stage < furthest)
            if stage not in so_far and swaps <= (0 if fixed_stages else MAX_SWAPS):
                yield from continued((*so_far, stage), max(furthest, stage), swaps)

    first = tuple(range(max(fixed_stages, 1)))
    found = tuple(islice(continued(first, first[-1], 0), MAX_ORDERS + 1))
    if len(found) > MAX_ORDERS:
        raise UserError(
            f"more than {MAX_ORDERS:,} orders are possible for paths through {path_length} of {num_stages} stages; "
            "use fewer stages, or a path_length closer to their number"
        )
    return found


@dataclass(frozen=True, slots=True)
class Plan:
    """A placement, and the path of every micro-batch in one iteration. A peer is one stage on one node.

    Args:
        partition: the peers of each stage.
        paths: the peers that each micro-batch visits, in the order in which the micro-batches start.
        hosts: the node of each peer. It is empty for a `Case`, where each node is one peer.
    """

    partition: Partition
    paths: tuple[tuple[int, ...], ...]
    hosts: tuple[int, ...] = ()

    @property
    def stage_of(self) -> dict[int, int]:
        """The stage of each peer."""
        return {peer: stage for stage, peers in enumerate(self.partition) for peer in peers}

    def to_json(self) -> dict[str, Any]:
        """The format of PLAN.json."""
        return {
            "partition": [list(stage) for stage in self.partition],
            "microbatches": [{"path": list(path)} for path in self.paths],
        }

    @classmethod
    def from_json(cls, fields: dict[str, Any]) -> Self:
        """The inverse of `to_json`. It checks nothing."""
        paths = tuple(tuple(entry["path"]) for entry in fields["microbatches"])
        return cls(tuple(map(tuple, fields["partition"])), paths)


class Costs(BaseModel):
    """The input of the cost model: the speeds of the nodes and their links, and the work of an iteration."""

    model_config = ConfigDict(frozen=True, extra="ignore", allow_inf_nan=False, use_attribute_docstrings=True)

    num_nodes: int = Field(ge=1, le=MAX_NODES)
    """Nodes are numbered 0 … num_nodes − 1."""
    stage_work: tuple[PositiveFloat, ...] = ()
    """The forward pass of each stage, as a multiple of `forward_s`. In a `Case`, all are 1."""
    slots_per_node: tuple[PositiveInt, ...]
    """Micro-batches that each peer of a node can hold between their forward and backward pass."""
    rounds: int = Field(default=1, ge=1, le=1000)
    """A node of stage 0 starts slots × rounds micro-batches per iteration."""
    microbatches_per_node: int = Field(default=0, ge=0, le=100_000)
    """Micro-batches that a node of stage 0 starts per iteration; 0 means slots × rounds."""
    forward_s: tuple[PositiveFloat, ...]
    """Time of a forward pass on each node."""
    backward_multiplier: float = Field(gt=0.0, le=100.0)
    """Time of a backward pass, as a multiple of the forward pass."""
    loss_multiplier: float = Field(ge=0.0, le=100.0)
    """Time of head and loss, as a multiple of the forward pass on the node that started the micro-batch."""
    gap_s: float = Field(default=0.0, ge=0.0)
    """Pause of a node after each task."""
    gap_first_s: float = Field(default=0.0, ge=0.0)
    """Pause after the first task of a micro-batch, instead of `gap_s`."""
    link_s: tuple[tuple[NonNegativeFloat, ...], ...]
    """Time to send activations from node [row] to node [column] while there are no other transfers."""
    uplink_s: tuple[NonNegativeFloat, ...] = ()
    """The part of `link_s` in which activations occupy the sender's uplink. If left out, transfers do not slow
    each other down."""
    downlink_s: tuple[NonNegativeFloat, ...] = ()
    """The part of `link_s` in which activations occupy the receiver's downlink."""
    connection_s: tuple[tuple[NonNegativeFloat, ...], ...] = ()
    """The part of `link_s` in which activations occupy the connection from node [row] to node [column], which
    may be slower than both of its ends."""

    @property
    def num_stages(self) -> int:
        """Stages are numbered 0 … num_stages − 1."""
        return len(self.stage_work)

    def starts(self, node: int) -> int:
        """Micro-batches that a node of stage 0 starts in one iteration."""
        return self.microbatches_per_node or self.slots_per_node[node] * self.rounds


class Case(Costs):
    """A planning problem from a JSON file. As in SkipPipe, each node holds one stage."""

    name: str = Field(default="case", min_length=1, max_length=64)
    """Shown above tables and pictures."""
    stage_sizes: tuple[PositiveInt, ...] = Field(min_length=1, max_length=MAX_STAGES)
    """Number of nodes that hold each stage. The nodes of stage 0 start the micro-batches and compute their loss."""
    path_length: int = Field(ge=1)
    """Number of stages that a micro-batch visits, including stage 0."""
    fixed_stages: int = Field(default=0, ge=0)
    """Every path begins with this many first stages, and is in ascending order; 0 for SkipPipe's rules alone."""
    max_visits: tuple[PositiveInt, ...] = ()
    """Most micro-batches that may visit each node in one iteration; by default as many as it would start in stage 0."""
    partition: Partition | None = None
    """The nodes that hold each stage; if left out, the planner chooses them."""

    @field_validator("slots_per_node", "max_visits", mode="before")
    @classmethod
    def _one_number(cls, value: object) -> object:
        return (value,) if isinstance(value, int) else value

    @model_validator(mode="after")
    def _fields_agree(self) -> Self:
        nodes = self.num_nodes
        stages = self.stage_sizes
        object.__setattr__(self, "stage_work", (1.0,) * len(stages))
        for name in ("slots_per_node", "max_visits", "uplink_s", "downlink_s"):
            values = getattr(self, name)
            if len(values) == 1:
                object.__setattr__(self, name, values * nodes)  # the model is frozen
            elif len(values) not in (0, nodes):
                raise ValueError(f"{name} has {len(values)} entries for {nodes} nodes")
        if not self.slots_per_node:
            raise ValueError("slots_per_node must not be empty; give one number for all nodes, or one for each")
        if not self.max_visits:
            object.__setattr__(self, "max_visits", tuple(map(self.starts, range(nodes))))
        if len(self.forward_s) != nodes:
            raise ValueError(f"forward_s must have a number for each of the {nodes} nodes")
        if sum(stages) != nodes:
            raise ValueError(f"stage_sizes must add up to num_nodes, {nodes}")
        if self.path_length > len(stages):
            raise ValueError(f"path_length must not exceed the number of stages, {len(stages)}")
        if self.fixed_stages > self.path_length:
            raise ValueError(f"fixed_stages must not exceed path_length, {self.path_length}")
        if len(self.link_s) != nodes or any(len(row) != nodes for row in self.link_s):
            raise ValueError(f"link_s must be {nodes} rows of {nodes} numbers")
        if len(self.uplink_s) != len(self.downlink_s):
            raise ValueError("give both uplink_s and downlink_s, or neither")
        if self.connection_s and (not self.uplink_s or [*map(len, self.connection_s)] != [nodes] * nodes):
            raise ValueError(f"connection_s must be {nodes} rows of {nodes} numbers, and needs uplink_s")
        if self.partition is not None:
            if sorted(node for stage in self.partition for node in stage) != list(range(nodes)):
                raise ValueError("partition must contain every node exactly once")
            if tuple(map(len, self.partition)) != stages:
                raise ValueError("partition must agree with stage_sizes")
        return self

    def full_pipeline(self) -> Case:
        """A copy of this case without skipped stages. `max_visits` is raised where that is necessary."""
        starts = max(map(self.starts, range(self.num_nodes)))
        needed = max(math.ceil(starts * self.stage_sizes[0] / size) for size in self.stage_sizes)
        visits = tuple(max(own, needed) for own in self.max_visits)
        return self.model_copy(update={"path_length": self.num_stages, "max_visits": visits})


def load_case(path: Path) -> Case:
    """Read a case file.

    Raises:
        UserError: the file cannot be read, is not JSON, or has an invalid field.
    """
    try:
        if path.stat().st_size > MAX_FILE_BYTES:
            raise UserError(f"{path} is larger than {MAX_FILE_BYTES >> 20} MiB; a case is a few hundred kilobytes")
        return Case.model_validate_json(path.read_bytes())
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}; check the path") from None
    except ValidationError as error:
        if error.errors()[0]["type"] == "json_invalid":
            raise UserError(f"{path} is not JSON; a case is an object with num_nodes, stage_sizes, link_s, …") from None
        raise UserError(first_problem(error, str(path))) from None
