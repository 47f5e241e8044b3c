"""The three kinds of run, and the functions that read a manifest of any kind.

    kind         sections besides [sync] and [initial_state]
    full_model   [model] or [transformers], [tokenizer], [data], [inner]
    stages       [model], [tokenizer], [data], [inner], [pipeline]
    custom       [custom]

A manifest is a tagged union: its field `kind` selects a class, which refuses the sections of other kinds. `Manifest` documents
the members that these classes override. What a peer does for each kind is in its `Workload` (node/peer/workload.py).
"""

import itertools
import json
import re
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, Literal, NoReturn, Self

from pydantic import BaseModel, Field, ValidationError, model_validator

from protocol.errors import UserError
from protocol.identity import BlobId
from protocol.run.manifest import (
    CustomSpec,
    DataSpec,
    InnerSpec,
    Kind,
    Manifest,
    ModelSpec,
    PipelineSpec,
    TokenizerSpec,
    TransformersSpec,
    canonical_json,
)
from protocol.run.upgrades import upgrade_manifest
from protocol.version import OLDEST_STORED_FORMAT, STORED_FORMAT, upgrade_here

OLDER_FORMAT = "the run has an older format; its organiser must upgrade, and create the run again with llm-node init"


class LanguageModelManifest(Manifest):
    """What the two kinds with a language model share."""

    optional_model: ModelSpec | None = Field(default=None, alias="model")
    tokenizer: TokenizerSpec
    data: DataSpec
    inner: InnerSpec

    @property
    def model(self) -> ModelSpec | TransformersSpec:
        model = self.transformers or self.optional_model
        assert model is not None
        return model

    @property
    def num_parameters(self) -> int:
        return self.model.num_parameters

    @property
    def num_trained(self) -> int:
        model = self.model
        num_matrices = 1 if isinstance(model, ModelSpec) and model.tie_embeddings else 2  # at most, for a wrapped model
        num_in_rows = num_matrices * len(self.inner.trained_tokens) * model.hidden_size
        return self.inner.lora_rank * model.linear_widths + num_in_rows or self.num_parameters

    @property
    def train_tokens(self) -> int:
        return self.data.expected_tokens or self.data.train_tokens

    @property
    def shard_index(self) -> BlobId | None:
        return None if self.data.index is None else BlobId(self.data.index)

    @property
    def order_seed(self) -> str:
        return self.run_id if self.data.order_seed is None else str(self.data.order_seed)

    @property
    def memorizes(self) -> bool:
        return self.data.memorizes

    @property
    def dpo_beta(self) -> float:
        return self.inner.dpo_beta

    @property
    def has_local_data(self) -> bool:
        return self.data.kind == "local"

    @property
    def blobs(self) -> list[str]:
        data = self.data
        own = self.tokenizer.blob, data.heldout, data.questions, data.rehearsal, data.index
        return [*filter(None, own), *super().blobs]

    @property
    def sequence_tokens(self) -> int:
        return self.inner.sequence_tokens

    @property
    def warmup_steps(self) -> int:
        return self.inner.warmup_steps

    @property
    def why_only_trusted(self) -> str:
        if self.data.kind == "local":
            return "strangers could learn about the volunteers' local data from the weights"
        if self.dpo_beta:
            return "a damaged model can have a low DPO loss, so a stranger's work cannot be checked"
        return super().why_only_trusted

    @model_validator(mode="after")
    def _settings_fit_model(self) -> Self:
        if not (self.transformers or self.optional_model):
            raise ValueError("[model] is missing; add it")
        if not self.transformers and len(self.initial_state.files) not in (0, 1 + self.model.num_layers):
            raise ValueError("initial_state.files must have one file for embedding and head, and one per layer")
        if self.inner.lora_rank and not self.is_fine_tuning:
            raise ValueError(
                "inner.lora_rank needs the weights of a pretrained model; name one with --model, without --from-scratch"
            )
        if (self.initial_state.adapters or self.inner.trained_tokens) and not self.inner.lora_rank:
            raise ValueError("initial_state.adapters and inner.trained_tokens need inner.lora_rank")
        tokens = self.inner.trained_tokens
        if tokens != sorted({token for token in tokens if 0 <= token < self.model.vocab_size}):
            raise ValueError("inner.trained_tokens must be different ids of the vocabulary, in ascending order")
        if tokens and self.stages:
            raise ValueError("a model in stages cannot train the rows of added tokens; leave out --stages or --lora")
        if self.inner.sequence_tokens > self.model.max_sequence_tokens:
            raise ValueError("inner.sequence_tokens must not exceed model.max_sequence_tokens")
        if self.data.heldout_tokens <= self.inner.sequence_tokens:
            raise ValueError("inner.sequence_tokens must be less than data.heldout_tokens (`init --heldout-tokens`)")
        return self

    @model_validator(mode="after")
    def _dpo_is_possible(self) -> Self:
        problems = {
            "a model in stages cannot train with --dpo; leave out --stages": self.stages,
            "--dpo needs adapters, because the frozen model is its reference; add --lora 16": not self.inner.lora_rank,
            "--dpo needs pairs that all peers share; name their file with --data": self.data.kind != "files",
            "data.rehearsal does not work with DPO; remove it": self.data.rehearsal,
            "--dpo compares only the answers; leave out --train-on": self.data.train_on == "all",
        }
        if self.dpo_beta and (problem := next((text for text, applies in problems.items() if applies), "")):
            raise ValueError(problem)
        return self


class FullModelManifest(LanguageModelManifest):
    """A run in which each peer trains all of our decoder, or all of a wrapped model."""

    kind: Literal["full_model"] = "full_model"
    """Each peer trains the full model. `init --stages` and `init --weights` make the other kinds of run."""
    optional_transformers: TransformersSpec | None = Field(default=None, alias="transformers")

    @property
    def transformers(self) -> TransformersSpec | None:
        return self.optional_transformers

    @model_validator(mode="after")
    def _wrapped_model_is_possible(self) -> Self:
        if (model := self.transformers) is None:
            return self
        if self.optional_model:
            raise ValueError("[transformers] excludes [model]; remove one")
        if len(self.initial_state.files) < 3:
            raise ValueError(
                "initial_state.files must have the buffers, the parameters and the other parts of the model"
            )
        if self.inner.lora_rank and not model.linear_widths:
            raise ValueError(f"this {model.family} model has no linear layers that can get adapters; leave out --lora")
        return self


class StagedManifest(LanguageModelManifest):
    """A run in which our decoder is split into the stages of a pipeline (docs/guides/pipeline.md)."""

    kind: Literal["stages"]
    """Each machine trains some stages of the model."""
    pipeline: PipelineSpec

    @property
    def stages(self) -> range:
        return range(self.pipeline.stages)

    @property
    def why_only_trusted(self) -> str:
        return "the work of a stranger on one stage cannot be checked"

    @model_validator(mode="after")
    def _can_be_split(self) -> Self:
        if self.pipeline.stages > self.model.num_layers:
            raise ValueError(
                f"pipeline.stages {self.pipeline.stages} is more than the model's {self.model.num_layers} layers; "
                "lower it"
            )
        if self.data.rehearsal:
            raise ValueError("data.rehearsal does not work with stages; remove it")
        if self.data.kind == "local":
            raise ValueError(
                "--data local cannot be used with stages, because other peers could read the text from the activations; "
                "use one stage, or --lora"
            )
        return self


class CustomManifest(Manifest):
    """A run in which the peers' scripts train any model (docs/guides/library.md).

    Reading a section of a language model raises UserError. So a command that needs one ends with advice.
    """

    kind: Literal["custom"]
    """The peers train the organiser's own model in their scripts."""
    custom: CustomSpec

    def _no_language_model(self) -> NoReturn:
        raise UserError(
            f"{self.name} trains its organiser's own model, which this command cannot compute; take part with "
            "llm_node.Swarm in the organiser's script, or get the weights with `llm-node export FOLDER`"
        )

    if not TYPE_CHECKING:
        model = tokenizer = data = inner = property(_no_language_model)

    @property
    def num_parameters(self) -> int:
        return self.custom.num_values

    @property
    def unit(self) -> str:
        return self.custom.unit

    @property
    def has_loss(self) -> bool:
        return self.custom.has_loss

    @property
    def why_only_trusted(self) -> str:
        if not self.has_loss:
            return "its scripts measure no loss with which a stranger's work could be checked"
        return super().why_only_trusted

    @model_validator(mode="after")
    def _has_one_file(self) -> Self:
        if len(self.initial_state.files) != 1 or self.initial_state.pretrained:
            raise ValueError("a custom model needs one file in initial_state.files, and no initial_state.pretrained")
        return self


KINDS: Mapping[Kind, type[Manifest]] = {
    "full_model": FullModelManifest,
    "stages": StagedManifest,
    "custom": CustomManifest,
}


class _ManifestTag(BaseModel):
    """What is checked first. With pydantic's own tagged unions, errors would name fields such as `stages.inner.lr`."""

    kind: Kind = "full_model"

    @model_validator(mode="before")
    @classmethod
    def _format_is_known(cls, data: Any) -> Any:
        found = data.get("format") if isinstance(data, dict) else None
        if isinstance(found, int) and found < OLDEST_STORED_FORMAT:
            raise ValueError(OLDER_FORMAT)
        if isinstance(found, int) and found > STORED_FORMAT:
            raise ValueError(upgrade_here("the run has a newer format"))
        return data


def manifest_from_fields(fields: dict[str, Any]) -> Manifest:
    """Check fields such as those of `Manifest.model_dump`. Raises pydantic's ValidationError."""
    manifest = KINDS[_ManifestTag.model_validate(fields).kind].model_validate(upgrade_manifest(fields))
    if manifest.format < STORED_FORMAT:  # the fields that the upgrade has added are no part of the run's id
        manifest._received = canonical_json(_only_given(json.loads(manifest.canonical()), fields))
    return manifest


def _only_given(value: Any, given: Any) -> Any:
    if not (isinstance(value, dict) and isinstance(given, dict)):
        return value
    return {name: _only_given(item, given[name]) for name, item in value.items() if name in given}


def manifest_from_canonical(data: bytes) -> Manifest:
    """Parse the canonical form. The run's id is the hash of exactly these bytes.

    Raises:
        UserError: this version does not understand a field or its value.
    """
    try:
        kind = KINDS[_ManifestTag.model_validate_json(data).kind]
        manifest = kind.model_validate_json(json.dumps(upgrade_manifest(json.loads(data))))
    except ValidationError as error:
        raise UserError(f"unknown {_setting_of(error)}") from None
    if manifest.canonical() != data:
        manifest._received = data
    return manifest


def _setting_of(error: ValidationError) -> str:
    """Names the first refused field. The manifest's author chooses the keys, and the message will contain a command to run.
    So only plain names are shown."""
    parts = map(str, error.errors(include_input=False)[0]["loc"])
    name = ".".join(itertools.takewhile(re.compile(r"[a-z0-9_]{1,32}").fullmatch, parts))
    return f"setting or value in {name}" if name else "settings"
