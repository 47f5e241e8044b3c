"""The run manifest: the settings that must be the same for all peers of a run.

The organiser edits a TOML file that `llm-node init` creates. The file is checked strictly and then converted to one
canonical form: JSON with sorted keys and no spaces. The run id is the SHA-256 of these bytes, and the organiser's key signs
them (protocol/run/signed_manifest.py). The manifest never changes.

Fields that have their default are left out. So a new field changes no run's id, and older versions can join all runs that do
not use it. A changed default would change what existing manifests mean, so defaults never change (upgrades.py).

This file has the sections, and what all runs share. protocol/run/kinds.py has the three kinds of run.
`llm-node init --help` and the TOML file show the description of each field (protocol/run/manifest_file.py).
"""

import hashlib
import itertools
import json
from abc import abstractmethod
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, PrivateAttr, model_validator

from protocol.identity import BlobId, RunId
from protocol.run.sync_methods import (
    CODEC_FORMATS,
    DEFAULT_OUTER_OPTIMIZER,
    OUTER_METHODS,
    NumPartners,
    OuterMethod,
    check_hyperparameters,
)
from protocol.version import STORED_FORMAT
from protocol.wire.messages import Hash, PeerIdText

DPO_BETA = 0.1
"""What `--dpo` sets. The paper and trl use it too."""
MAX_SOURCES = 32
MAX_TRAINED_TOKENS = 2048
MAX_SEQUENCE_TOKENS = 131_072
MAX_TEMPLATE_CHARS = 32_768
MAX_SETTINGS_CHARS = 32_768
MAX_WEIGHT_FILES = 257
MAX_UNQUANTIZED_LAYERS = 512
MAX_TOTAL_EPOCHS = 10_000.0
MAX_TOTAL_TOKENS = 10**15
MICROBATCHES_LIMIT = 1024
MAX_AWAITED_PEERS = 1000
MAX_TOTAL_S = 10**9
MAX_PARTNERS = 16
"""Maximum number of partners per round. Each peer sends its weights to every partner."""
UPLINK_BYTES_PER_S = 2.5e6
"""Upload speed of a typical home connection."""
MIN_ROUND_S = 1.0

Name = Annotated[str, Field(pattern=r"^[a-z0-9_-]{1,64}$")]
Kind = Literal["full_model", "stages", "custom"]
Family = Literal["llama", "mistral", "qwen2", "qwen3"]
"""llama and mistral are computed in the same way. qwen2 adds biases to queries, keys and values, and qwen3 normalises queries
and keys."""
Dtype = Literal["float32", "float16", "bfloat16"]
HUB_NAME = r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,95}/[A-Za-z0-9_][A-Za-z0-9_.-]{0,95}"


class Section(BaseModel):
    """One table of the manifest."""

    model_config = ConfigDict(
        strict=True,
        frozen=True,
        extra="forbid",
        allow_inf_nan=False,
        use_attribute_docstrings=True,
        serialize_by_alias=True,
    )


class ModelSpec(Section):
    """Shape of the model. Most names are those of Hugging Face's config.json."""

    family: Family = "llama"
    """Kind of decoder. New models learn most with qwen3; a pretrained model keeps its own."""
    vocab_size: int = Field(ge=258, le=262_144)
    """Number of tokens in the tokenizer's vocabulary."""
    hidden_size: int = Field(ge=16, le=16_384)
    """Width of the residual stream."""
    intermediate_size: int = Field(ge=16, le=65_536)
    """Width of the feed-forward layer."""
    num_layers: int = Field(ge=1, le=256)
    """Number of decoder layers."""
    num_heads: int = Field(ge=1, le=256)
    """Number of query heads."""
    num_kv_heads: int = Field(ge=1, le=256)
    """Number of key/value heads; divides num_heads."""
    head_size: int = Field(default=0, ge=0, le=1024)
    """Width of an attention head; 0 for hidden_size / num_heads."""
    max_sequence_tokens: int = Field(default=2048, ge=16, le=MAX_SEQUENCE_TOKENS)
    """Longest context, in tokens."""
    sliding_window: int = Field(default=0, ge=0, le=131_072)
    """In each layer, a token attends to at most this many tokens, including itself; 0 for no limit. Only for mistral."""
    rope_theta: float = Field(default=10_000.0, gt=1.0, le=1e10)
    """Base of the rotary position embedding."""
    rope_factor: float = Field(default=1.0, ge=1.0, le=1024.0)
    """How far the rotary position embedding is stretched for longer contexts, as in Llama 3.1; 1 for not at all."""
    norm_eps: float = Field(default=1e-5, gt=0.0, le=1e-2)
    """Epsilon of RMSNorm."""
    tie_embeddings: bool = True
    """Whether the output head shares the embedding matrix."""

    @model_validator(mode="after")
    def _shape_is_possible(self) -> Self:
        if self.hidden_size % self.num_heads and not self.head_size:
            raise ValueError(f"hidden_size {self.hidden_size} is not divisible by num_heads {self.num_heads}")
        if self.head_dim % 2:
            raise ValueError("the width of an attention head must be even, since rotary embedding rotates pairs")
        if self.num_heads % self.num_kv_heads:
            raise ValueError(f"num_heads {self.num_heads} is not divisible by num_kv_heads {self.num_kv_heads}")
        if self.sliding_window and self.family != "mistral":
            raise ValueError(f"sliding_window is only for the family mistral, not for {self.family}")
        return self

    @property
    def head_dim(self) -> int:
        """Width of one attention head."""
        return self.head_size or self.hidden_size // self.num_heads

    @property
    def layer_parameters(self) -> int:
        """Number of parameters in one layer."""
        attention = 2 * self.hidden_size * self.head_dim * (self.num_heads + self.num_kv_heads)
        if self.family == "qwen2":
            attention += self.head_dim * (self.num_heads + 2 * self.num_kv_heads)
        elif self.family == "qwen3":
            attention += 2 * self.head_dim
        return attention + 3 * self.hidden_size * self.intermediate_size + 2 * self.hidden_size

    @property
    def parameters_outside_layers(self) -> int:
        """Number of parameters in the embedding, the final norm and the head; tied embeddings count once."""
        return (self.vocab_size * (1 if self.tie_embeddings else 2) + 1) * self.hidden_size

    @property
    def num_parameters(self) -> int:
        """Number of all parameters."""
        return self.parameters_outside_layers + self.num_layers * self.layer_parameters

    @property
    def num_active_parameters(self) -> int:
        """Number of parameters that one token uses, which is all of them."""
        return self.num_parameters

    def stage_layers(self, num_stages: int) -> tuple[range, ...]:
        """The layers of each stage, at least one. The stages have about equally many parameters, so stage 0 gets fewer
        layers beside its embedding and head. There must not be more stages than layers."""
        room = self.num_parameters / num_stages - self.parameters_outside_layers
        num_first = max(1, min(round(room / self.layer_parameters), self.num_layers - num_stages + 1))
        num_later = self.num_layers - num_first
        ends = [num_first + num_later * stage // max(num_stages - 1, 1) for stage in range(num_stages)]
        return tuple(itertools.starmap(range, itertools.pairwise([0, *ends])))

    @property
    def linear_widths(self) -> int:
        """Sum of the input and output widths of all linear layers but the head."""
        attention = 4 * self.hidden_size + 2 * self.head_dim * (self.num_heads + self.num_kv_heads)
        return self.num_layers * (attention + 3 * (self.hidden_size + self.intermediate_size))


class TransformersSpec(Section):
    """A model that the package transformers computes. It replaces [model]; do not edit it."""

    family: str = Field(pattern=r"^[A-Za-z0-9_.-]{1,64}$")
    """The model_type of its text part."""
    version: str = Field(pattern=r"^[0-9]{1,4}\.[0-9]{1,4}$")
    """The organiser's version of transformers. Peers need this one or a newer one."""
    settings: str = Field(max_length=MAX_SETTINGS_CHARS)
    """The configuration of the text part, as JSON. Each peer checks that the sizes below follow from it."""
    layout: Hash
    """SHA-256 of the names and shapes of the parameters."""
    vocab_size: int = Field(ge=258, le=1 << 20)
    """Number of tokens in the model's vocabulary."""
    hidden_size: int = Field(ge=1, le=65_536)
    """Width of the head's input."""
    num_layers: int = Field(ge=1, le=1024)
    """Number of decoder layers."""
    max_sequence_tokens: int = Field(ge=16, le=MAX_SEQUENCE_TOKENS)
    """Longest context, in tokens."""
    num_parameters: int = Field(ge=1, le=2 * 10**11)
    """Number of parameters of the text part."""
    num_active_parameters: int = Field(ge=1, le=2 * 10**11)
    """Number of those that one token uses. It is lower in a mixture of experts."""
    linear_widths: int = Field(ge=0, le=10**9)
    """Sum of the input and output widths of the linear layers that can get adapters."""


class TokenizerSpec(Section):
    """The tokenizer that every peer uses."""

    blob: Hash
    """Merkle root of the `tokenizer.json` file."""
    end_of_text: str = Field(default="<|endoftext|>", min_length=1, max_length=64)
    """Token that ends a text."""
    end_of_turn: str = Field(default="", max_length=64)
    """Token that ends an answer; empty if it is the same."""
    chat_template: str = Field(default="", max_length=MAX_TEMPLATE_CHARS)
    """How the model writes conversations; empty for a model of plain text. Exported models have it too."""
    reads_end_of_text: bool = False
    """Whether the characters <|endoftext|> in plain text become that token, although the tokenizer has no other special
    tokens. `init` sets this for pretrained models such as GPT-2."""


EvaluationSet = Literal["held-out", "training-set", "public-text"]


class SourceSpec(Section):
    """One `--data` of the run."""

    name: str = Field(pattern=r"^[^\x00-\x1f\x7f-\x9f]{1,128}$")
    """Name of the file, the folder, or the dataset on the Hugging Face Hub."""
    train_tokens: int = Field(ge=0, lt=2**63)
    """Number of its tokens in all shards."""
    heldout_tokens: int = Field(ge=0, le=4_194_304)
    """Number of its tokens in the held-out set, where they follow those of the source before it."""


class DataSpec(Section):
    """What the model is trained on."""

    kind: Literal["files", "stdlib", "local"]
    """files: text that the organiser has named; stdlib: the source code of Python's standard library; local: each
    volunteer's own files, which never leave the volunteer's machine. Peers fetch files and stdlib from each other."""
    index: Hash | None = None
    """Merkle root of the list of data shards; only for kind files and stdlib."""
    heldout: Hash
    """Merkle root of the held-out tokens on which every peer measures the loss."""
    heldout_tokens: int = Field(ge=17, le=4_194_304)
    """Number of held-out tokens."""
    heldout_pairs: int = Field(default=0, ge=0, le=4_194_304)
    """With DPO, the number of held-out pairs."""
    questions: Hash | None = None
    """Merkle root of the held-out conversations as messages, with which the model is prompted; left out for plain text."""
    rehearsal: Hash | None = None
    """Merkle root of the conversations that each step rehearses, with the initial model's predictions (`--keep-skills`)."""
    memorizes: bool = False
    """Whether the model must learn every example. Then nothing is held out, and heldout is a sample of the training data,
    unless kind is local."""
    train_tokens: int = Field(ge=0, lt=2**63)
    """Number of training tokens in all shards; 0 when kind is local."""
    expected_tokens: int = Field(default=0, ge=0, le=MAX_TOTAL_TOKENS)
    """If the shards are only the first part of a large dataset, an estimate of all its tokens; otherwise 0. The bootstrap
    node prepares the rest."""
    num_shards: int = Field(default=1, ge=1, le=1 << 20)
    """Number of shards; not used when kind is local."""
    train_on: Literal["answers", "all"] = "answers"
    """Which tokens of a conversation count in the loss: those of the assistant's answers, or all."""
    sources: list[SourceSpec] = Field(default=[], max_length=MAX_SOURCES)
    """Where the tokens come from. For kind local, this is the source of the held-out set."""
    has_possible_secrets: bool = False
    """Whether the data may contain passwords. Then no other machine can join until the organiser agrees with
    --share-secrets."""
    order_seed: int | None = Field(default=None, ge=0, lt=2**63)
    """Seed of the order in which trusted peers read the data. If it is left out, the run's id takes its place."""
    reading_version: Literal[1, 2] = 1
    """The rules by which local data, further data and test data are read. `init` sets 2. With 1, a class label is its index,
    and a file without the suffix of a table is usually plain text."""

    @model_validator(mode="after")
    def _index_fits_kind(self) -> Self:
        if (self.index is None) != (self.kind == "local"):
            raise ValueError("data.index must be given for kind files or stdlib, and left out for kind local")
        return self

    @property
    def trained_sources(self) -> list[SourceSpec]:
        """The others only have held-out text."""
        return [source for source in self.sources if source.train_tokens]


class InnerSpec(Section):
    """How each peer trains between two exchanges of weights."""

    optimizer: Literal["adamw", "muon"] = "muon"
    """muon learns most per token."""
    lr: float = Field(gt=0.0, le=1.0)
    """Peak learning rate of a peer that trains alone, with batches of step_sequences. Peers raise it by themselves for larger
    batches, and when others join."""
    warmup_steps: int = Field(default=16, ge=0, le=1_000_000)
    """Steps over which the learning rate warms up to lr, but at most a tenth of the run. In the last two fifths of a run with
    an end, it decays to a tenth of lr."""
    weight_decay: float = Field(default=0.1, ge=0.0, le=1.0)
    """Weight decay, applied to matrices and not to norms. Peers lower it by themselves when others join."""
    lora_rank: int = Field(default=0, ge=0, le=1024)
    """Train only adapters of this rank (LoRA) instead of a pretrained model's own weights; 0 trains the full model."""
    dpo_beta: float = Field(default=0.0, ge=0.0, le=10.0)
    """Above 0, the run trains pairs of a chosen and a rejected answer with DPO (`--dpo` sets 0.1). With a higher value, the
    model stays closer to the one that it began with."""
    trained_tokens: list[int] = Field(default=[], max_length=MAX_TRAINED_TOKENS)
    """With adapters, the ids of the tokens whose rows of embedding and head are trained too, in ascending order. `init`
    chooses the added tokens that the data uses and the model has never learnt."""
    sequence_tokens: int = Field(ge=16, le=MAX_SEQUENCE_TOKENS)
    """Tokens per training sequence. With local data, a site without --noise raises it to fit its conversations."""
    step_sequences: int = Field(ge=1, le=65_536)
    """Batch size of a slow peer, in sequences. In a pipeline, it is only the batch size to which lr refers."""
    steps_grow: bool = True
    """Whether each peer fits the batch size to its speed and its fraction of the run. `init` turns this off if
    step_sequences is set."""
    lr_steps: int = Field(default=0, ge=0, le=1_000_000)
    """The number of steps to which lr refers. A peer that takes fewer raises its rate, and one that takes more lowers it.
    `init` sets this for fine-tuning, unless lr is set. With 0, the rate does not follow the length of the run."""
    is_repeatable: bool = False
    """Whether a peer that trains alone ignores its speed when it chooses its batch size. `train --seed` turns this on."""


class SyncSpec(Section):
    """How peers average their weights (averaging/rule/replica.py)."""

    outer_optimizer: str = DEFAULT_OUTER_OPTIMIZER
    """local-momentum, noloco or diloco (`--outer-optimizer`, docs/guides/methods.md)."""
    outer: dict[Name, float] = {}
    """Hyperparameters of the outer optimizer that differ from its defaults, as in `--set sync.outer.momentum=0.5`.
    noloco and diloco also have lr, and noloco has pull: the paper's γ divided by lr. `init` sets theirs in a short run
    or a pipeline."""
    codec: str = "4bit"
    """How weights are sent: 4bit, or fp32, which is exact and eight times as large."""
    partners: Annotated[int, Field(ge=0, le=MAX_PARTNERS)] | Literal["auto", "all"] = "auto"
    """Number of peers that each peer averages with in a round. With more, the model learns faster, but peers send more.
    "auto": 1 with noloco, all with diloco, and otherwise 2, or up to 4 if the uplink can serve them in a quarter of a round;
    "all": every other peer, for runs of up to 16 peers; 0: no averaging. A peer on a slow uplink takes fewer."""
    planned_round_s: float = Field(default=60.0, ge=MIN_ROUND_S, le=86_400.0)
    """The length of a round for which slices, partners and batch sizes are planned. Timeouts grow with it. If you set it
    with --set, all rounds have this length. After each round, all peers exchange one slice of their weights."""
    first_round_s: float = Field(default=0.0, ge=0.0, le=86_400.0)
    """Seconds per round at the start; 0 for planned_round_s. `init` chooses it from the size of a slice and the run's length."""
    min_round_s: float = Field(default=0.0, ge=0.0, le=86_400.0)
    """No round is ever shorter; 0 for planned_round_s. This limits the traffic that volunteers are told to expect."""
    pace_adapts: bool = False
    """Whether the bootstrap node fits the length of rounds to the measured uplinks. `init` turns this on, unless
    planned_round_s is set, the model has stages, or a long run uses noloco or diloco."""
    uplink_mbit: float = Field(default=8e-6 * UPLINK_BYTES_PER_S, ge=0.001, le=1e6)
    """Upload speed of a typical peer, in Mbit/s. The size of a slice follows from it. With a higher value the model learns
    more, but peers send more. Slower peers take part in fewer rounds."""
    total_s: int = Field(default=0, ge=0, le=MAX_TOTAL_S)
    """Seconds after which the run ends (`--days`); 0 for no such limit. They pass only while a peer trains."""
    total_tokens: int = Field(default=0, ge=0, le=MAX_TOTAL_TOKENS)
    """Tokens after which the run ends (`--epochs`, `--tokens`); 0 for no such limit.
    The tokens of trusted peers and of verified public peers count."""
    max_tokens: int = Field(default=0, ge=0, le=MAX_TOTAL_TOKENS)
    """A swarm learns less from a token than one peer does. The bootstrap node makes up for that by raising total_tokens,
    up to this limit. Peers that would need more stand by. With 0, the length stays, and only slow peers may stand by.
    `init` sets it only if it has chosen the length itself."""
    total_epochs: float = Field(default=0.0, ge=0.0, le=MAX_TOTAL_EPOCHS)
    """Only with local data: the run ends when every site has trained its data this often (`--epochs`); 0 for no such limit."""
    min_peers: int = Field(default=1, ge=1, le=MAX_AWAITED_PEERS)
    """The run starts when this many trusted peers are ready (`--min-peers`), or with `llm-node start`. `init` chooses 2 for
    local data."""
    snapshot_interval_s: float = Field(default=240.0, ge=MIN_ROUND_S, le=MAX_TOTAL_S)
    """Seconds between two snapshots of the weights for peers that join. A random peer publishes each."""

    @model_validator(mode="before")
    @classmethod
    def _gather_hyperparameters(cls, data: Any) -> Any:
        """`--set` gives them one by one, with names such as "outer.lr"."""
        if not isinstance(data, dict) or not isinstance(outer := data.get("outer", {}), dict):
            return data
        given = {key.removeprefix("outer."): value for key, value in data.items() if key.startswith("outer.")}
        return {key: value for key, value in data.items() if not key.startswith("outer.")} | {"outer": outer | given}

    @model_validator(mode="after")
    def _methods_are_known(self) -> Self:
        if self.outer_optimizer not in OUTER_METHODS:
            raise ValueError(
                f"there is no outer optimizer {self.outer_optimizer!r}; choose from {', '.join(OUTER_METHODS)}"
            )
        if self.codec not in CODEC_FORMATS:
            raise ValueError(f"there is no codec {self.codec!r}; choose from {', '.join(CODEC_FORMATS)}")
        check_hyperparameters(self.outer_optimizer, self.outer)
        return self

    @property
    def outer_method(self) -> OuterMethod:
        return OUTER_METHODS[self.outer_optimizer]

    @property
    def requested_partners(self) -> NumPartners:
        """`partners`, or the outer optimizer's choice if that is "auto"."""
        return self.outer_method.partners if self.partners == "auto" else self.partners

    @property
    def bytes_per_weight(self) -> float:
        """The size of a weight in an exchange."""
        return CODEC_FORMATS[self.codec].bytes_per_weight

    @property
    def state_bytes(self) -> int:
        """The RAM that averaging needs per weight: for its value after the last round, and for the outer optimizer."""
        return 4 + self.outer_method.state_bytes

    @property
    def why_only_trusted(self) -> str:
        """Why the defences against public peers do not cover these settings; empty if they do."""
        if not self.outer_method.allows_public_peers:
            return f"its outer optimizer {self.outer_optimizer} would multiply the harm of a stranger's update"
        if not CODEC_FORMATS[self.codec].allows_public_peers:
            return f"its codec {self.codec} would let a stranger predict the checks"
        return ""

    @property
    def has_end(self) -> bool:
        """Whether the run has a length, in seconds, tokens or epochs."""
        return bool(self.total_s or self.total_tokens or self.total_epochs)

    @property
    def shortest_round_s(self) -> float:
        """The lower limit of a round's length."""
        return min(max(self.min_round_s or self.planned_round_s, MIN_ROUND_S), self.planned_round_s)

    @property
    def starting_round_s(self) -> float:
        """The length of a round until it is amended."""
        return max(self.first_round_s or self.planned_round_s, self.shortest_round_s)

    @property
    def uplink_bytes_per_s(self) -> float:
        """`uplink_mbit` in other units."""
        return self.uplink_mbit * 1e6 / 8


PathPattern = Sequence[Sequence[int]]
"""The stages that successive micro-batches visit. The pattern repeats."""


class PipelineSpec(Section):
    """How a model that is too large for one peer is split (docs/guides/pipeline.md)."""

    stages: int = Field(ge=2, le=64)
    """Number of pipeline stages."""
    skipping: Literal["slow", "always"] = "slow"
    """slow: two of three micro-batches skip the last stages, but only while their machines delay the others; always: each
    micro-batch skips some late stages, as in SkipPipe."""
    skip_ratio: float = Field(default=0.33, ge=0.0, le=0.5)
    """Fraction of the stages that a shortened path leaves out; 0 turns skipping off."""
    codec: Literal["q4", "bf16"] = "q4"
    """Format of the data sent between stages. q4: about 4 bits per value; bf16: 16 bits, if bandwidth is not the limit."""
    microbatch_sequences: int = Field(default=4, ge=1, le=1024)
    """Sequences per micro-batch."""
    microbatches: int = Field(default=6, ge=1, le=MICROBATCHES_LIMIT)
    """Micro-batches that a peer of stage 0 starts per iteration."""
    slots: int = Field(default=6, ge=1, le=1024)
    """Maximum number of micro-batches that a peer keeps between their forward and backward pass."""

    @property
    def path_length(self) -> int:
        """Number of stages that a micro-batch visits if it skips some."""
        return max(2, self.stages - round(self.stages * self.skip_ratio))

    @property
    def fixed_stages(self) -> int:
        """Number of first stages that no micro-batch skips, because that would cost much loss. Each later stage gets at
        least a quarter of the micro-batches."""
        num_late_visits = (self.stages - self.path_length + 2) // 3 if self.skipping == "always" else 0
        return max(1, self.path_length - num_late_visits)

    @property
    def patterns(self) -> list[PathPattern]:
        """The pattern for equal machines, and then any that the planner may choose around slow machines."""
        whole = range(self.stages)
        fixed, late = whole[: self.fixed_stages], whole[self.fixed_stages :]
        if not late:
            return [[whole]]
        if self.skipping == "slow":
            return [[whole], [whole, fixed, fixed]]
        # The visited late stages are evenly spaced, and take turns.
        num_visits = self.path_length - len(fixed)
        starts = (number * num_visits % len(late) for number in range(len(late)))
        visited = ([late[(start + visit * len(late)) // num_visits] for visit in range(num_visits)] for start in starts)
        return [[[*fixed, *stages] for stages in visited]]

    def visit_fraction(self, stage: int) -> float:
        """The fraction of all micro-batches that visit a stage, on equal machines."""
        pattern = self.patterns[0]
        return sum(stage in stages for stages in pattern) / len(pattern)


class PretrainedSpec(Section):
    """The pretrained model that the weights come from."""

    name: str = Field(default="", pattern=f"^({HUB_NAME})?$")
    """The model's name on the Hugging Face Hub; empty if it came from a folder."""
    revision: str = Field(default="", pattern=r"^([0-9a-f]{40})?$")
    """The model's commit on the Hub; empty if it came from a folder."""
    ancestor: str = Field(default="", pattern=f"^({HUB_NAME})?$")
    """For a model from a folder, the model on the Hub that its card names as its base; empty if there is none."""
    dtype: Dtype
    """Precision of its pretrained weights that are not quantized."""
    quantized_by: Literal["", "publisher", "init"] = ""
    """The origin of its 4-bit linear layers and experts; empty if they are not quantized. Do not edit this; use
    `init --base-bits`."""
    licence: str = Field(default="", pattern=r"^[a-z0-9._-]{0,64}$")
    """The licence that its model card names; empty if that is unknown."""
    blob: Hash
    """Merkle root of its configuration, tokenizer and licence files (model/formats/pretrained_files.py)."""


class InitialStateSpec(Section):
    """The weights that the first peers start from."""

    seed: int = Field(default=0, ge=0, lt=2**63)
    """Seed of random initial weights."""
    sha256: Hash | None = None
    """SHA-256 of random initial weights (see model/architectures/initial_weights.py)."""
    files: list[Hash] = Field(default=[], max_length=MAX_WEIGHT_FILES)
    """Merkle roots of the files with the weights of a pretrained model: one for embedding and head, then one per layer.
    Empty for random weights. A custom model has one file, and a model in [transformers] has at least three."""
    stored_bytes: int = Field(default=0, ge=0, le=10**13)
    """Size of these files together. Peers download no more. 0 allows 4 bytes per parameter."""
    unquantized_layers: list[str] = Field(default=[], max_length=MAX_UNQUANTIZED_LAYERS)
    """In a 4-bit base, the linear layers and experts that stay in 16 bits. Peers plan their memory with this list."""
    num_quantized: int = Field(default=0, ge=0, le=2 * 10**11)
    """Number of parameters that have 4 bits."""
    pretrained: PretrainedSpec | None = None
    """Name, precision and other files of the pretrained model. Exports keep them."""
    adapters: Hash | None = None
    """Merkle root of the adapters that the run trains further; left out if it begins with new ones."""

    @property
    def blobs(self) -> list[str]:
        """All blobs of the pretrained model."""
        return [*self.files, *([self.pretrained.blob] if self.pretrained else [])]

    @property
    def stored_bits(self) -> int:
        """4 if the run has frozen weights in 4 bits, and otherwise 16. All peers, checks and exports use the same ones."""
        return 4 if self.pretrained and self.pretrained.quantized_by else 16

    @model_validator(mode="after")
    def _has_one_source(self) -> Self:
        if (self.sha256 is None) != bool(self.files):
            raise ValueError("give either initial_state.sha256 or initial_state.files")
        if self.pretrained and not self.files:
            raise ValueError("initial_state.pretrained needs initial_state.files; remove it")
        return self


class CustomSpec(Section):
    """The organiser's own model, which the peers train in their own scripts (docs/guides/library.md)."""

    num_values: int = Field(ge=1, le=10**11)
    """Number of values in the tensors of initial_state.files, which the peers average."""
    unit: str = Field(default="samples", pattern=r"^[a-z][a-z -]{0,23}$")
    """What the scripts count, in the plural. It replaces tokens."""
    has_loss: bool = True
    """Whether every script measures a held-out loss. Without it, partners cannot be checked, so all must be trusted."""


class Manifest(Section):
    """A validated run manifest. Each kind of run is a subclass (protocol/run/kinds.py).

    Its properties read the signed fields, so that most code need not ask for the kind. Their defaults suit a custom run,
    and the other kinds override them. What is calculated or decided from the fields belongs to the code that uses it.
    """

    format: int = STORED_FORMAT
    """The stored format of the version that has created the run. Do not edit this."""
    kind: Kind
    """full_model: each peer trains a whole language model; stages: each peer trains one stage of it, see [pipeline];
    custom: the peers' scripts train any model, see [custom]."""
    name: Name
    """Name of the run: lower-case letters, digits, - and _, at most 64."""
    organiser: PeerIdText
    """Peer id of the organiser, whose key signs the manifest."""
    is_open: bool = False
    """Whether anyone who knows an address of the run can join it, with the rights of a public invitation."""
    repetition: int = Field(default=0, ge=0)
    """Gives a run an id of its own if an earlier one has the same settings. It has no other effect."""
    sync: SyncSpec = SyncSpec()
    initial_state: InitialStateSpec
    _received: bytes = PrivateAttr(default=b"")
    """The canonical form as it was received, if this version would have written other bytes."""

    if TYPE_CHECKING:  # the sections of subclasses, for code that runs only for their kinds

        @property
        def model(self) -> ModelSpec | TransformersSpec: ...
        @property
        def tokenizer(self) -> TokenizerSpec: ...
        @property
        def data(self) -> DataSpec: ...
        @property
        def inner(self) -> InnerSpec: ...
        @property
        def pipeline(self) -> PipelineSpec: ...

    @property
    def transformers(self) -> TransformersSpec | None:
        """The model, if the package transformers computes it."""
        return None

    @property
    def decoder(self) -> ModelSpec:
        """The shape of our own decoder. Only for runs without `transformers`, such as those with stages."""
        assert isinstance(self.model, ModelSpec)
        return self.model

    @property
    def stages(self) -> range:
        """The numbers of the pipeline stages; empty if the model is not split."""
        return range(0)

    @property
    def parts(self) -> Sequence[int | None]:
        """The parts of the model that are averaged and saved separately: each stage, or None for the full model."""
        return self.stages or [None]

    @property
    def is_fine_tuning(self) -> bool:
        """Whether the run continues from given weights. A wrapped model has files even if it starts from scratch."""
        return bool(self.initial_state.pretrained if self.transformers else self.initial_state.files)

    @property
    def unit(self) -> str:
        """What the peers count, in the plural. The code calls it tokens in either case."""
        return "tokens"

    @property
    def train_tokens(self) -> int:
        """The size of the run's dataset; 0 if each peer has its own data."""
        return 0

    @property
    def counts_epochs(self) -> bool:
        """Whether `Ledger.epochs` has a meaning."""
        return bool(self.train_tokens or self.sync.total_epochs)

    @property
    def shard_index(self) -> BlobId | None:
        """The list of the dataset's shards; None if each peer has its own data."""
        return None

    @property
    def sequence_tokens(self) -> int:
        """The sequence length; 1 in a custom run."""
        return 1

    @property
    def warmup_steps(self) -> int:
        """The length of the warmup in the swarm's learning-rate schedule."""
        return 0

    @property
    def has_loss(self) -> bool:
        """Whether the peers measure a held-out loss."""
        return True

    @property
    @abstractmethod
    def num_parameters(self) -> int:
        """The size of the model, as far as it is known."""

    @property
    def num_trained(self) -> int:
        """Number of parameters that are trained and sent: those of the adapters if there are any, else all."""
        return self.num_parameters

    @property
    def may_have_conversations(self) -> bool:
        """Whether the data may contain conversations. They need a chat template."""
        return bool(self.tokenizer.chat_template)

    @property
    def order_seed(self) -> str:
        """Determines the order in which trusted peers read the data."""
        return self.run_id

    @property
    def memorizes(self) -> bool:
        """See `DataSpec.memorizes`."""
        return False

    @property
    def dpo_beta(self) -> float:
        """See `InnerSpec.dpo_beta`."""
        return 0.0

    @property
    def loss_unit(self) -> str:
        """The losses of a language model are in nats per one of these."""
        return "pair" if self.dpo_beta else "token"

    @property
    def has_local_data(self) -> bool:
        """Whether each peer trains a language model on its own files (protocol/run/local_losses.py)."""
        return False

    @property
    def evaluation_set(self) -> EvaluationSet:
        """What the blob `data.heldout` is. Messages put this before the word "loss"."""
        if self.has_local_data:
            return "public-text"
        return "training-set" if self.memorizes else "held-out"

    @property
    def tokenizer_blob(self) -> BlobId:
        """The blob id of the tokenizer."""
        return BlobId(self.tokenizer.blob)

    @property
    def blobs(self) -> list[str]:
        """All blobs that the manifest names."""
        return [*self.initial_state.blobs, *filter(None, [self.initial_state.adapters])]

    @property
    def why_only_trusted(self) -> str:
        """Why this run cannot have peers with public invitations; empty if it can."""
        return self.sync.why_only_trusted

    @model_validator(mode="after")
    def _sections_agree(self) -> Self:
        lengths = [f"sync.{name}" for name in ("total_s", "total_tokens", "total_epochs") if getattr(self.sync, name)]
        if len(lengths) > 1:
            raise ValueError(f"{lengths[0]} and {lengths[1]} both set the length of the run; set one to 0")
        if self.sync.total_epochs and not self.has_local_data:
            raise ValueError("sync.total_epochs is only for local data; use --epochs, or set sync.total_tokens")
        if self.is_open and self.why_only_trusted:
            raise ValueError(f"this run cannot be open, because {self.why_only_trusted}; leave out --open")
        return self

    def canonical(self) -> bytes:
        """The canonical form: the bytes that are hashed and signed."""
        return self._received or canonical_json(
            self.model_dump(mode="json", exclude_defaults=True) | {"format": self.format}
        )

    def model_copy(self, *, update: Mapping[str, Any] | None = None, deep: bool = False) -> Self:
        """A changed copy is another run, so it does not keep the received bytes."""
        assert {*(update or ())} <= {*type(self).model_fields}, "pydantic would accept a field of another kind"
        copy = super().model_copy(update=update, deep=deep)
        if update:
            copy._received = b""
        return copy

    @property
    def run_id(self) -> RunId:
        """SHA-256 of the canonical form."""
        return RunId(hashlib.sha256(self.canonical()).hexdigest())


def canonical_json(fields: object) -> bytes:
    """JSON with sorted keys, no spaces and only ASCII. Raises ValueError for numbers that are not finite."""
    return json.dumps(fields, sort_keys=True, separators=(",", ":"), ensure_ascii=True, allow_nan=False).encode()
