"""Small models in Hugging Face's format, as transformers and this project write and read them.

transformers is imported inside the functions. At the top it would slow down every process that only collects tests.
"""

import shutil
from pathlib import Path
from typing import Any

import torch

from model.architectures.transformer import Transformer
from model.data.tokenizer import END_OF_TEXT, train_tokenizer
from model.formats.conversion import Conversion, plan_decoder
from model.formats.huggingface import local_sources
from model.formats.huggingface_export import built_files, export_huggingface
from model.formats.merged_weights import merged_weights
from model.formats.pretrained_tensors import PretrainedTensors
from model.formats.weights import decode_tensors
from protocol.run.manifest import ModelSpec
from tests.model.architectures.wrapped.families import load, publish
from tests.model.shapes import TEXTS, small_model

VOCABULARY = 400
SHAPE = {
    "vocab_size": VOCABULARY,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 64,
    "bos_token_id": None,
    "eos_token_id": 0,
}
LONG_ROPE = {
    "rope_type": "llama3",
    "rope_theta": 500_000.0,
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 8192,
}
CONFIGS: dict[str, tuple[str, dict[str, Any]]] = {
    "llama": ("LlamaConfig", {"tie_word_embeddings": True}),
    "llama 3.1": ("LlamaConfig", {"rope_parameters": LONG_ROPE}),
    "mistral": ("MistralConfig", {"head_dim": 12, "sliding_window": 16}),
    "qwen2": ("Qwen2Config", {"tie_word_embeddings": True}),
    "qwen3": ("Qwen3Config", {"head_dim": 16}),
}
TOKENS = torch.randint(0, VOCABULARY, (3, 64), generator=torch.Generator().manual_seed(0))


def published(folder: Path, name: str) -> Any:
    """A small random model of transformers, saved in `folder`. All its parameters, also biases and norms, are random."""
    import transformers

    torch.manual_seed(1)
    kind, options = CONFIGS[name]
    model: Any = transformers.AutoModelForCausalLM.from_config(getattr(transformers, kind)(**SHAPE, **options))
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(0.1 * torch.randn_like(parameter))
    model.save_pretrained(folder)
    return model.eval()


def read_weights(folder: Path, config: ModelSpec) -> list[bytes]:
    """The files of a run that trains all weights of the model in a folder."""
    conversion = Conversion(PretrainedTensors(local_sources(folder), model=str(folder)), is_frozen=False)
    return [b"".join(conversion.chunks(file)) for file in plan_decoder(conversion, config)]


def loaded(folder: Path, config: ModelSpec) -> Transformer:
    """The model in a folder, as this project reads it."""
    weights = {name: w.float() for part in read_weights(folder, config) for name, w in decode_tensors(part).items()}
    model = Transformer(config)
    missing, unknown = model.load_state_dict(weights, strict=False)
    assert not missing
    assert not unknown
    return model


def difference(ours: Transformer, theirs: Any) -> float:
    """Largest difference between the logits of two models."""
    with torch.no_grad():
        logits = theirs(TOKENS).logits
        assert float(logits.abs().max()) > 0.1
        return float((ours.logits(TOKENS) - logits).abs().max())


def in_transformers(folder: Path, **options: Any) -> Any:
    """The model in a folder, as transformers reads it."""
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(folder, **options)


DATA = train_tokenizer(TEXTS, 400)


def export_built(folder: Path, model: Transformer, **changes: Any) -> None:
    """Export a model with files that are made from its shape. `changes` are arguments of `built_files`."""
    arguments: dict[str, Any] = {"tokenizer": DATA, "end_of_text": END_OF_TEXT} | changes
    export_huggingface(folder, weights=merged_weights(model), files=built_files(model.config, **arguments))


def exported(folder: Path, config: ModelSpec, *, scale: float = 1.0) -> Transformer:
    """Export a small model, whose initial weights are multiplied by `scale` to make attention less uniform."""
    model = small_model(config)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.mul_(scale)
    export_built(folder, model)
    return model


def publish_in_4_bits(folder: Path, family: str, *, skipped: list[str]) -> Any:
    """Write `folder`/model; returns it as transformers loads it."""
    import transformers

    plain = publish(folder / "plain", family)
    settings = transformers.BitsAndBytesConfig(
        load_in_4bit=True,
        bnb_4bit_quant_type="nf4",
        bnb_4bit_use_double_quant=True,
        llm_int8_skip_modules=["lm_head", *skipped],
    )
    read = type(load(plain)).from_pretrained
    read(plain, quantization_config=settings, device_map="cpu").save_pretrained(folder / "model")
    for path in plain.glob("tokenizer*"):
        shutil.copy(path, folder / "model")
    return in_fp32(read(folder / "model", device_map="cpu"))


def in_fp32(theirs: Any) -> Any:
    for module in theirs.modules():
        module.support_avx512bf16_for_cpu = False  # that kernel rounds to bf16
    return theirs
