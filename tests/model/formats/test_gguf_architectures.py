"""Models of other families give the same probabilities in the real llama.cpp as in transformers."""

from pathlib import Path
from typing import Any

import pytest
import torch

from model.data.tokenizer import END_OF_TEXT, Tokenizer
from model.formats.gguf_architectures import gguf_architecture
from model.formats.gguf_export import read_gguf, write_gguf
from model.formats.gguf_tokenizer import GgufTokenizer
from model.formats.merged_weights import MergedWeight
from model.formats.pretrained_tokenizer import read_tokenizer
from model.formats.weights import TensorType
from protocol.errors import DataError, NoGgufError
from tests.families.publishing import random_model
from tests.families.table import COMMON, FAMILIES
from tests.model.formats.llama_cpp import SAMPLES, llama_server, needs_llama_cpp, their_continuation, their_tokens
from tests.model.formats.real_models import download
from tests.model.formats.reference_models import DATA, TOKENS, VOCABULARY, in_transformers

PLAIN = {"rope_type": "default", "rope_theta": 100.0}
YARN = PLAIN | {"rope_type": "yarn", "factor": 8.0, "original_max_position_embeddings": 32}
WITH_GGUF = [name for name, family in FAMILIES.items() if family.has_gguf]
TOLERANCES = dict.fromkeys(["gemma3", "gemma4", "gemma4_moe", "gemma4_unified", "gpt2"], 5e-3)
"""llama.cpp takes GELU from a table in float16."""


def config_of(family: str, **changes: Any) -> Any:
    """The configuration of a row's text part, or of another `model_type`."""
    from transformers import AutoConfig

    changes = {"vocab_size": VOCABULARY, "max_position_embeddings": 256} | changes
    if (row := FAMILIES.get(family)) is None:
        return AutoConfig.for_model(family, **COMMON | changes)
    if "vocab_size_per_layer_input" in row.text:
        changes["vocab_size_per_layer_input"] = VOCABULARY
    return AutoConfig.for_model(row.model_type, **row.settings(**changes))


def noisy_model(family: str) -> Any:
    config = config_of(family)
    if family == "gpt_oss":  # llama.cpp always does this, which changes these log-probabilities by 0.01
        config.rope_parameters["truncate"] = True
    return random_model(config, noise=0.1)


def gguf_arguments(model: Any) -> dict[str, Any]:
    """The `settings` and `weights` of a model's text part."""
    tensors = {f"model.{name}": tensor for name, tensor in model.get_decoder().state_dict().items()}
    if model.config.model_type == "gpt2":
        tensors = {
            name.replace("model.", "transformer."): w.T if ".h." in name and w.ndim == 2 else w
            for name, w in tensors.items()
        }
    if model.get_output_embeddings().weight is not model.get_input_embeddings().weight:
        tensors["lm_head.weight"] = model.get_output_embeddings().weight.detach()
    weights = {name: MergedWeight(tensor) for name, tensor in tensors.items()}
    return {"settings": model.config.get_text_config().to_dict(), "weights": weights}


def written(folder: Path, model: Any, *, data: bytes = DATA, precision: TensorType = "float32") -> Path:
    vocab_size = model.config.get_text_config().vocab_size
    tokenizer = GgufTokenizer(data, end_of_text=END_OF_TEXT, vocab_size=vocab_size, end_ids=[])
    write_gguf(folder / "model.gguf", **gguf_arguments(model), tokenizer=tokenizer, precision=precision, texts={})
    return folder / "model.gguf"


@torch.no_grad()
def largest_difference(model: Any, file: Path) -> float:
    """Between the log-probabilities of the 20 most likely tokens after each of three prompts."""
    differences: list[float] = []
    letter = [[Tokenizer(DATA).encode("a")[0], 100.0]]  # the server refuses to answer with a part of a character
    with llama_server(file) as request:
        for prompt, scores in zip(TOKENS.tolist(), model(TOKENS).logits[:, -1].log_softmax(-1), strict=True):
            answer = request("/completion", prompt=prompt, n_predict=1, temperature=0, n_probs=20, logit_bias=letter)
            choices = answer["completion_probabilities"][0]["top_logprobs"]
            differences += [abs(float(scores[choice["id"]]) - choice["logprob"]) for choice in choices]
    return max(differences)


@pytest.mark.slow_after(1)
@needs_llama_cpp
@pytest.mark.parametrize("family", WITH_GGUF)
def test_every_listed_family_gives_the_same_probabilities_in_llama_cpp(tmp_path: Path, family: str) -> None:
    model = noisy_model(family)
    assert largest_difference(model, written(tmp_path, model)) < TOLERANCES.get(family, 1e-4)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("family", WITH_GGUF)
def test_the_weights_are_read_back_as_they_were(tmp_path: Path, family: str) -> None:
    model = noisy_model(family)
    arguments = gguf_arguments(model)
    for name, tensor in read_gguf(written(tmp_path, model), **arguments, precision="float32").items():
        torch.testing.assert_close(tensor.whole(), arguments["weights"][name].source)


@pytest.mark.slow_after(1)
@needs_llama_cpp
@pytest.mark.parametrize("precision", ["bfloat16", "q8_0"])
@pytest.mark.parametrize("family", ["gpt2", "qwen3_moe", "qwen3_5_moe", "gpt_oss", "gemma4_moe", "lfm2"])
def test_learnt_positions_experts_and_convolutions_work_in_lower_precision(
    tmp_path: Path, family: str, precision: TensorType
) -> None:
    model = noisy_model(family)
    for name, weight in model.named_parameters():
        if family == "gemma4_moe" and name.endswith("k_norm.weight"):
            weight.data /= (
                8  # its attention has no other scale, and would be so sharp that it magnifies rounding errors
            )
    assert largest_difference(model, written(tmp_path, model, precision=precision)) < 0.2


@pytest.mark.parametrize(
    ("family", "changes"),
    [
        ("gemma2", {}),
        ("gemma3", {"query_pre_attn_scalar": 64}),
        ("gemma3", {"final_logit_softcapping": 30.0}),
        ("gemma3", {"layer_types": ["full_attention"] * 6}),
        ("gemma4", {"use_bidirectional_attention": "all"}),
        ("gpt_oss", {"swiglu_limit": 5.0}),
        ("lfm2", {"conv_bias": True}),
        ("qwen3_5", {"linear_value_head_dim": 32}),
        ("gpt2", {"activation_function": "relu"}),
        ("granite", {"attention_bias": True}),
        ("llama", {"rope_parameters": YARN}),
        ("olmo3", {"rope_parameters": {"sliding_attention": YARN, "full_attention": YARN}}),
        (
            "olmo3",
            {"rope_parameters": {"sliding_attention": PLAIN, "full_attention": YARN | {"attention_factor": 2.0}}},
        ),
        ("phi3", {"sliding_window": 8}),
        ("qwen2", {"use_sliding_window": True}),
        ("qwen3_moe", {"norm_topk_prob": False}),
        ("smollm3", {"no_rope_layer_interval": 2}),
    ],
)
def test_settings_that_the_file_cannot_express_are_refused(family: str, changes: dict[str, Any]) -> None:
    settings = config_of(family, **changes).get_text_config().to_dict()
    with pytest.raises(NoGgufError):
        gguf_architecture(settings).keys(settings)


def test_a_weight_without_a_name_in_gguf_is_refused(tmp_path: Path) -> None:
    model = noisy_model("olmo2")
    model.model.unheard_of = torch.nn.Parameter(torch.ones(4))
    with pytest.raises(DataError, match=r"no name for the weight model\.unheard_of"):
        written(tmp_path, model)


@needs_llama_cpp
@pytest.mark.very_slow
def test_distilgpt2_gives_the_same_tokens_and_continuation(tmp_path: Path) -> None:
    folder = download("distilbert/distilgpt2")
    model = in_transformers(folder)
    data, end_of_text, _ = read_tokenizer(folder)
    tokenizer = Tokenizer(data, end_of_text=end_of_text)
    prompt = tokenizer.encode("The history of the city begins")
    with llama_server(written(tmp_path, model, data=data)) as request:
        assert [their_tokens(request, text) for text in SAMPLES] == tokenizer.encode_many(SAMPLES)
        tokens, _ = their_continuation(request, prompt, 16)
    assert model(torch.tensor([prompt + tokens])).logits[0, len(prompt) - 1 : -1].argmax(-1).tolist() == tokens
