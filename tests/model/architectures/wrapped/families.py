"""Tiny random models for plain text, mostly of the rows in tests/families, and runs that start from them."""

import contextlib
import functools
import inspect
import json
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args
from unittest import mock

import torch
from torch import Tensor

from bootstrap.creation.new_run import make_run
from bootstrap.creation.run_request import RunRequest
from model.architectures.wrapped.trial import installed_version, run_trial
from model.architectures.wrapped.trial_worker import reply_to
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.data.tokenizer import END_OF_TEXT, train_tokenizer
from model.training.initial_model import initial_model
from model.training.recipe import Recipe
from protocol.blobs.store import BlobStore
from protocol.errors import DataError
from protocol.run.manifest import Family as OwnFamily
from protocol.run.manifest import TransformersSpec
from protocol.run.signed_manifest import SignedManifest
from tests.families.publishing import random_model
from tests.families.table import COMMON, FAMILIES, GEMMA4_TEXT, SIGLIP, WINDOWS
from tests.node.runs import TINY, Run, write_corpus
from tests.protocol.samples import ORGANISER

WRAPPED_FAMILIES = [name for name, family in FAMILIES.items() if family.model_type not in get_args(OwnFamily)]
"""The rows that `transformers` computes."""
RWKV = {"vocab_size": 320, "hidden_size": 16, "num_hidden_layers": 2, "context_length": 64, "rescale_every": 1}
_SPECIAL_CASES: dict[str, dict[str, Any]] = {
    "rwkv": RWKV,
    "qwen2": COMMON,  # our decoder computes it
    "mistral3": {
        "text_config": COMMON | {"model_type": "mistral"},
        "vision_config": SIGLIP | {"model_type": "pixtral", "head_dim": 8},
        "tie_word_embeddings": False,
    },
    "ministral": COMMON | WINDOWS,
    "gemma4_text": GEMMA4_TEXT,
    "bloom": COMMON,
}
"""Only single tests use these families."""
SETTINGS = {name: value for name, value in TINY.items() if not name.startswith("model.")}


@contextlib.contextmanager
def trials_in_this_process() -> Iterator[None]:
    """A process of its own takes ten seconds for each trial."""

    @torch.enable_grad()  # as in a new process; findings are cached, and without gradients they have no activations
    def ask(task: str, settings: str) -> object:
        if "problem" in (reply := reply_to(task, settings)):
            raise DataError(reply["problem"])
        return reply

    with mock.patch("model.architectures.wrapped.trial._ask_worker", ask):
        yield


def default_spec(family: str, **changes: Any) -> TransformersSpec:
    """A model with the family's default sizes, which are large."""
    import transformers  # slow

    settings = transformers.AutoConfig.for_model(family, **changes).to_json_string(use_diff=False)
    with trials_in_this_process():
        fields = {"version": installed_version(), "settings": settings, **run_trial(settings).shape}
    return TransformersSpec.model_validate(fields)


def config_of(family: str, **changes: Any) -> Any:
    import transformers  # slow

    if row := FAMILIES.get(family):
        return transformers.AutoConfig.for_model(row.model_type, **row.settings() | changes)
    return transformers.AutoConfig.for_model(family, **_SPECIAL_CASES[family] | changes)


def load(folder: Path) -> Any:
    """The model in a folder with all its parts, as `transformers` loads it."""
    import transformers

    has_parts = hasattr(transformers.AutoConfig.from_pretrained(folder), "text_config")
    kind = transformers.AutoModelForImageTextToText if has_parts else transformers.AutoModelForCausalLM
    model, report = kind.from_pretrained(folder, dtype=torch.float32, output_loading_info=True)
    assert not any(report.values()), report
    return model


@functools.cache
def _tokenizer_json() -> bytes:
    return train_tokenizer([inspect.getsource(textwrap)], 300)


def publish(folder: Path, family: str, **changes: Any) -> Path:
    """Write a model in fp32, without a chat template."""
    import transformers

    random_model(config_of(family, **changes)).save_pretrained(folder)
    (folder / "tokenizer.json").write_bytes(_tokenizer_json())
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_file=str(folder / "tokenizer.json"), eos_token=END_OF_TEXT
    )
    tokenizer.save_pretrained(folder)
    return folder


def change_config(folder: Path, **changes: Any) -> None:
    path = folder / "config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | changes))


def run_of(folder: Path, family: str, **changes: Any) -> Run:
    """A run that continues from `folder/model`. `changes` are fields of the request or, with `__`, settings."""
    settings = {name.replace("__", "."): changes.pop(name) for name in list(changes) if "__" in name}
    request: dict[str, Any] = {
        "name": "wrapped",
        "organiser": ORGANISER.peer_id,
        "model": str(folder / "model" if (folder / "model").exists() else publish(folder / "model", family)),
        "data": [str(write_corpus(folder / "corpus"))],
        "heldout_tokens": 256,
        "overrides": SETTINGS | {"inner.lr": 0.003} | settings,
    }
    store = BlobStore(folder / "blobs")
    return SignedManifest.sign(make_run(RunRequest(**request | changes), store), ORGANISER), store


def settings_of(family: str, **changes: Any) -> str:
    return json.dumps(json.loads(config_of(family).to_json_string(use_diff=False)) | changes)


def spec_of(settings: str, **changes: Any) -> TransformersSpec:
    fields = {"version": installed_version(), "settings": settings}
    return TransformersSpec.model_validate(fields | run_trial(settings_of("phi3")).shape | changes)


TOKENS = torch.randint(3, 300, (2, 25), generator=torch.Generator().manual_seed(0))


def model_of(run: Run, **recipe: Any) -> WrappedModel:
    model = initial_model(run[0].manifest, None, run[1], recipe=Recipe(**recipe))
    assert isinstance(model, WrappedModel)
    return model


def their_loss(theirs: Any, tokens: Tensor) -> Tensor:
    return torch.nn.functional.cross_entropy(theirs(tokens[:, :-1]).logits.flatten(0, 1), tokens[:, 1:].flatten())
