"""Tiny random models of the families that only `transformers` computes, and runs that start from them."""

import contextlib
import functools
import inspect
import json
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor

from bootstrap.creation.new_run import RunRequest, make_run
from model.architectures.wrapped.trial import installed_version, run_trial
from model.architectures.wrapped.trial_worker import reply_to
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.data.tokenizer import END_OF_TEXT, train_tokenizer
from model.training.initial_model import initial_model
from model.training.recipe import Recipe
from protocol.blobs.store import BlobStore
from protocol.errors import DataError
from protocol.run.manifest import TransformersSpec
from protocol.run.signed_manifest import SignedManifest
from tests.node.runs import TINY, Run, write_corpus
from tests.protocol.samples import ORGANISER

_COMMON = {
    "vocab_size": 320, "hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 2, "num_attention_heads": 4,
    "num_key_value_heads": 2, "head_dim": 16, "max_position_embeddings": 64,
    "pad_token_id": None, "bos_token_id": 0, "eos_token_id": 0,
}  # fmt: skip
_WINDOWS = {"layer_types": ["sliding_attention", "full_attention"], "sliding_window": 8}
_QWEN3_5 = _COMMON | {
    "layer_types": ["linear_attention", "full_attention"], "linear_key_head_dim": 16, "linear_value_head_dim": 16,
    "linear_num_key_heads": 2, "linear_num_value_heads": 4,
}  # fmt: skip
_GEMMA4 = _COMMON | _WINDOWS | {
    "global_head_dim": 16, "vocab_size_per_layer_input": 320, "hidden_size_per_layer_input": 8, "final_logit_softcapping": 3.0,
}  # fmt: skip
_SIGLIP = {
    "hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "image_size": 16,
    "patch_size": 4,
}  # fmt: skip
_QWEN_VISION = {"depth": 1, "hidden_size": 16, "intermediate_size": 16, "num_heads": 2, "out_hidden_size": 64}
FAMILIES: dict[str, dict[str, Any]] = {
    "qwen3_5": {"text_config": _QWEN3_5, "vision_config": _QWEN_VISION},
    "gemma3": {"text_config": _COMMON | _WINDOWS, "vision_config": _SIGLIP, "mm_tokens_per_image": 4},
    "gemma4_text": _GEMMA4,
    "phi": _COMMON,  # its head has a bias
    "phi3": _COMMON,
    "smollm3": _COMMON,
    "olmo3": _COMMON | _WINDOWS,
    "granite": _COMMON | {"logits_scaling": 4.0, "residual_multiplier": 0.5},
    "qwen3_moe": _COMMON | {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 16, "norm_topk_prob": True},
    "gpt2": {"vocab_size": 320, "n_embd": 64, "n_layer": 2, "n_head": 4, "n_positions": 64, "eos_token_id": 0},
}  # fmt: skip
RWKV = {"vocab_size": 320, "hidden_size": 16, "num_hidden_layers": 2, "context_length": 64, "rescale_every": 1}
_GEMMA4_PART = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
_WHOLE_GEMMA4 = {
    "text_config": _GEMMA4 | {
        "num_hidden_layers": 4, "layer_types": ["sliding_attention", "full_attention"] * 2, "num_kv_shared_layers": 2,
        "pad_token_id": 0,
    },
    "vision_config": _GEMMA4_PART | {
        "intermediate_size": 16, "num_key_value_heads": 2, "head_dim": 8, "position_embedding_size": 16,
    },
    "audio_config": _GEMMA4_PART | {"output_proj_dims": 16, "subsampling_conv_channels": [8, 4]},
}  # fmt: skip
_SPECIAL_CASES: dict[str, dict[str, Any]] = {
    "rwkv": RWKV,
    "qwen2": _COMMON,  # our decoder computes it
    "llama": _COMMON,
    "mistral3": {
        "text_config": _COMMON | {"model_type": "mistral"},
        "vision_config": _SIGLIP | {"model_type": "pixtral", "head_dim": 8},
        "tie_word_embeddings": False,
    },
    "ministral": _COMMON | _WINDOWS,
    "gemma4": _WHOLE_GEMMA4,
    "gptj": FAMILIES["gpt2"] | {"rotary_dim": 8},
    "gpt_oss": _COMMON | _WINDOWS | {"num_local_experts": 4, "num_experts_per_tok": 2},
}
"""Only single tests use these families."""
SETTINGS = {name: value for name, value in TINY.items() if not name.startswith("model.")}


@contextlib.contextmanager
def trials_in_this_process() -> Iterator[None]:
    """A process of its own takes ten seconds for each trial."""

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

    return transformers.AutoConfig.for_model(family, **(FAMILIES | _SPECIAL_CASES)[family] | changes)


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
    """Write a model whose weights are exact in bf16, so that a run with adapters does not round them."""
    import transformers

    config = config_of(family, **changes)
    has_parts = hasattr(config, "text_config")
    torch.manual_seed(0)
    model = (transformers.AutoModelForImageTextToText if has_parts else transformers.AutoModelForCausalLM).from_config(
        config
    )
    for tensor in model.state_dict().values():  # norms, biases and buffers must not all be equal
        tensor.copy_((tensor + 0.03 * torch.randn_like(tensor)).bfloat16())
    model.save_pretrained(folder)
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
