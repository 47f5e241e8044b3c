"""Scenario files, which describe the swarms for `llm-node simulate`.

    [swarm]     size, rounds, seed                     [links]      latency, bandwidth, losses
    [training]  speeds and the toy problem             [churn]      peers that join, leave and crash
    [model]     the model that is split into stages, only if pipeline.stages is above 1
    [sync] and [pipeline] have the same fields as in a run's manifest.

The docstring below each field explains it. Mistakes in a file are reported before the simulation begins.
"""

import csv
import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Self

from pydantic import Field, TypeAdapter, ValidationError, model_validator

from model.architectures.presets import PRESETS
from protocol.errors import UserError, first_problem
from protocol.run.manifest import PipelineSpec, Section, SyncSpec

MAX_VALUES = 1 << 26
"""Limit for peers × parameters. A peer needs about a dozen vectors, so this corresponds to about 3 GiB."""
MAX_STEPS = 10_000_000
"""Limit for the inner steps of all peers together, which take about 15 minutes."""
MATRIX_COLUMNS = ["from", "to", "latency_ms", "mbit_per_s"]
_MATRIX_ROW = TypeAdapter(
    tuple[str, str, Annotated[float, Field(ge=0.0, le=60_000.0)], Annotated[float, Field(gt=0.0, allow_inf_nan=False)]]
)

Sites = dict[tuple[str, str], tuple[float, float]]
"""For every ordered pair (from, to) of sites, the latency in seconds and the bandwidth in bytes per second."""


class SwarmSection(Section):
    """Size and duration of the simulation."""

    peers: int = Field(ge=1, le=16_384)
    """Number of peers at the start."""
    rounds: int = Field(ge=1, le=100_000)
    """Number of rounds to simulate, unless sync.total_rounds is smaller."""
    seed: int = Field(default=0, ge=0, lt=2**63)
    """Seed of all random numbers."""
    parameters: int = Field(default=256, ge=1, le=1 << 20)
    """Number of parameters of the toy model. Each takes half a byte in an exchange."""
    heartbeat_s: float = Field(default=3.0, ge=0.1, le=5.0)
    """Seconds between two records of a peer; 3 in real nodes. A larger value makes the simulation faster. Above 5,
    peers would conclude from the age of the records that clocks are wrong."""


class TrainingSection(Section):
    """Speeds, and the toy problem that replaces the model (llm_node/simulation/toy.py)."""

    step_s: float = Field(default=1.0, ge=1e-3, le=86_400.0)
    """Mean time of an inner step."""
    peer_ratio: float = Field(default=0.0, ge=0.0, le=10.0)
    """How much the step times of the peers differ: standard deviation divided by mean. Each peer gets a log-normal
    value."""
    round_ratio: float = Field(default=0.0, ge=0.0, le=10.0)
    """How much the step times of one peer differ between rounds, in the same way."""
    slow_share: float = Field(default=0.0, ge=0.0, le=1.0)
    """Share of peers whose step time is multiplied by slow_factor."""
    slow_factor: float = Field(default=4.0, ge=1.0, le=1000.0)
    """Factor for the step time of slow peers."""


class ModelSection(Section):
    """The model that is split into stages. It determines the time of a pass and the bytes that are sent."""

    preset: str = "1b"
    """Shape of the model, as for `llm-node init --model`."""
    sequence_tokens: int = Field(default=1024, ge=16, le=131_072)
    """Tokens per sequence."""
    forward_s: float = Field(default=1.0, gt=0.0, le=86_400.0)
    """Mean time of one micro-batch's forward pass through one stage. Peers differ as described in [training]."""


class ConnectionClass(Section):
    """A kind of internet connection. The sender's uplink or the receiver's downlink limits a transfer, whichever is
    slower."""

    share: float = Field(gt=0.0, le=1.0)
    """Share of the peers with this connection."""
    up_bytes_per_s: float = Field(gt=0.0, le=1e12)
    """Bandwidth for sending, to each other peer."""
    down_bytes_per_s: float = Field(gt=0.0, le=1e12)
    """Bandwidth for receiving, from each other peer."""
    latency_s: float = Field(default=0.0, ge=0.0, le=60.0)
    """Additional one-way latency of all network links of the peer."""


class LinksSection(Section):
    """The network links between peers."""

    latency_s: float = Field(default=0.05, ge=0.0, le=60.0)
    """Mean one-way latency."""
    latency_pair_ratio: float = Field(default=0.0, ge=0.0, le=10.0)
    """How much the latency differs between pairs of peers: standard deviation divided by mean. Values are
    log-normal."""
    latency_message_ratio: float = Field(default=0.0, ge=0.0, le=10.0)
    """How much the latency differs between messages of the same pair, in the same way."""
    bytes_per_s: float = Field(default=1e6, gt=0.0, le=1e12)
    """Mean bandwidth between two peers, in each direction."""
    bytes_per_s_ratio: float = Field(default=0.0, ge=0.0, le=10.0)
    """How much the bandwidth differs between pairs and directions, in the same way."""
    matrix: str | None = None
    """CSV file with measured network links between sites, in the folder of the scenario. Its columns are
    from,to,latency_ms,mbit_per_s. The peers are distributed evenly over the sites. The file replaces all fields above
    except latency_message_ratio."""
    classes: list[ConnectionClass] = Field(default_factory=list)
    """Kinds of internet connections, of which each peer gets a random one. They replace bytes_per_s."""
    exchange_loss: float = Field(default=0.0, ge=0.0, le=1.0)
    """Share of exchanges whose connection breaks after the partners have agreed on them, so that neither averages."""

    @model_validator(mode="after")
    def _classes_are_whole(self) -> Self:
        total = sum(each.share for each in self.classes)
        if self.classes and self.matrix is not None:
            raise ValueError("links.classes and links.matrix cannot be used together; remove one")
        if self.classes and abs(total - 1.0) > 1e-6:
            raise ValueError(f"the shares of links.classes add up to {total:g} instead of 1; change them")
        return self


class ChurnSection(Section):
    """Peers that join, leave and crash at random times (Poisson processes)."""

    joins_per_hour: float = Field(default=0.0, ge=0.0, le=1e6)
    """New peers per hour in the whole swarm."""
    join_s: float = Field(default=30.0, ge=0.0, le=86_400.0)
    """Seconds that a new peer needs to download the weights."""
    leaves_per_hour: float = Field(default=0.0, ge=0.0, le=1000.0)
    """How often each peer leaves properly, on average."""
    crashes_per_hour: float = Field(default=0.0, ge=0.0, le=1000.0)
    """How often each peer vanishes without notice, on average."""


class Scenario(Section):
    """The contents of a scenario file."""

    name: str = Field(default="scenario", min_length=1, max_length=64)
    """Title of the result."""
    swarm: SwarmSection
    training: TrainingSection = TrainingSection()
    links: LinksSection = LinksSection()
    churn: ChurnSection = ChurnSection()
    pipeline: PipelineSpec = PipelineSpec()
    model: ModelSection = ModelSection()
    sync: SyncSpec = SyncSpec()

    @model_validator(mode="after")
    def _is_affordable(self) -> Self:
        swarm = self.swarm
        if swarm.peers * swarm.parameters > MAX_VALUES:
            raise ValueError("swarm.peers × swarm.parameters is larger than fits in memory; lower one of them")
        steps = swarm.peers * self.num_rounds * self.sync.round_s / self.training.step_s
        if not self.is_staged and steps > MAX_STEPS:
            raise ValueError(
                f"the peers would take {steps:.1e} steps, but the limit is {MAX_STEPS:.0e}; raise training.step_s or "
                "lower sync.round_s"
            )
        return self

    @model_validator(mode="after")
    def _stages_are_possible(self) -> Self:
        stages = self.pipeline.stages
        shape = PRESETS.get(self.model.preset)
        if shape is None:
            raise ValueError(f"no model preset {self.model.preset!a}; choose one of {', '.join(PRESETS)}")
        if not self.is_staged and "model" in self.model_fields_set:
            raise ValueError(
                "section [model] is only for pipelines; set pipeline.stages above 1, or remove the section"
            )
        if stages > min(self.swarm.peers, shape.num_layers):
            raise ValueError(
                f"pipeline.stages {stages} needs at least as many peers and layers; there are {self.swarm.peers} "
                f"peers, and model.preset {self.model.preset} has {shape.num_layers} layers"
            )
        if self.model.sequence_tokens > shape.max_sequence_tokens:
            raise ValueError(
                f"model.sequence_tokens is above {shape.max_sequence_tokens}, the limit of model.preset; lower it"
            )
        return self

    @property
    def is_staged(self) -> bool:
        """Whether the model is split into stages."""
        return self.pipeline.stages > 1

    @property
    def num_rounds(self) -> int:
        """Number of rounds that are simulated."""
        return min(self.swarm.rounds, self.sync.total_rounds or self.swarm.rounds)


def load_scenario(path: Path, overrides: Mapping[str, Any] | None = None) -> Scenario:
    """Read and check a scenario file.

    Args:
        overrides: values that replace those of the file, by name (`swarm.peers`).

    Raises:
        UserError: the file cannot be read, is not TOML, or contains an unknown key or an invalid value.
    """
    try:
        fields = tomllib.loads(path.read_text(encoding="utf-8-sig"))
        for name, value in (overrides or {}).items():
            section, _, key = name.partition(".")
            old = fields.get(section)
            fields[section] = {**(old if isinstance(old, dict) else {}), key: value}
        return Scenario.model_validate(fields)
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}; give the path of a scenario file") from None
    except ValidationError as error:
        raise UserError(first_problem(error, f"{path} with --set" if overrides else str(path))) from None
    except RecursionError:
        raise UserError(f"{path} is not valid TOML: nested too deeply; remove the nesting") from None
    except ValueError as error:  # not TOML, or not UTF-8
        raise UserError(f"{path} is not valid TOML: {error}; correct that line") from None


def read_matrix(path: Path) -> Sites:
    """Read the measured network links between sites.

    If one direction of a link is missing, it gets the values of the other direction. If the link of a site to itself is
    missing, it gets the best latency and bandwidth of the site's other links.

    Raises:
        UserError: the file cannot be read, a line is malformed, or a pair of sites is missing.
    """
    try:
        with path.open(newline="", encoding="utf-8-sig") as file:
            rows = [[cell.strip() for cell in row] for row in csv.reader(file)]
    except (OSError, UnicodeDecodeError, ValueError, csv.Error) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not a CSV file"
        raise UserError(f"cannot read {str(path)!a}: {reason}; check links.matrix") from None
    if not rows or rows[0] != MATRIX_COLUMNS:
        raise UserError(f"{path}: the first line must be {','.join(MATRIX_COLUMNS)}; correct it")
    known: Sites = {}
    for number, row in enumerate(rows[1:], start=2):
        if not row:
            continue
        try:
            source, target, latency_ms, mbit_per_s = _MATRIX_ROW.validate_python(row[:4])
        except ValidationError:
            raise UserError(
                f"{path}: line {number} must contain {','.join(MATRIX_COLUMNS)}, the last two as numbers; correct it"
            ) from None
        known[source, target] = latency_ms / 1e3, mbit_per_s * 125_000.0
    names = sorted({name for pair in known for name in pair})
    if not names:
        raise UserError(f"{path} contains no network links; add a line for each pair of sites")
    sites: Sites = {}
    for source in names:
        own = [link for pair, link in known.items() if source in pair]
        for target in names:
            link = known.get((source, target)) or known.get((target, source))
            if link is None and source == target:
                link = min(latency_s for latency_s, _ in own), max(bytes_per_s for _, bytes_per_s in own)
            if link is None:
                raise UserError(
                    f"{path}: the network link between {source!a} and {target!a} is missing; add a line for it"
                )
            sites[source, target] = link
    return sites
