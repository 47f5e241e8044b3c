"""GGUF files give the same tokens and probabilities in the real llama.cpp as our models do here."""

import inspect
import json
import textwrap
from pathlib import Path
from typing import Any

import gguf
import pytest
import tokenizers
import torch
from tokenizers import Regex, normalizers, pre_tokenizers
from tokenizers.processors import TemplateProcessing

from model.architectures.lora import add_adapters
from model.architectures.transformer import Transformer
from model.data.tokenizer import END_OF_TEXT, Tokenizer, train_tokenizer
from model.formats.gguf_export import write_gguf
from model.formats.gguf_tokenizer import GgufTokenizer
from model.formats.huggingface_export import model_settings
from model.formats.merged_weights import merged_weights
from model.formats.weights import TensorType
from protocol.errors import DataError
from tests.model.formats.llama_cpp import SAMPLES, llama_server, needs_llama_cpp, our_choices, their_tokens
from tests.model.formats.reference_models import DATA, TOKENS
from tests.model.shapes import HINDI, TEXTS, small_config, small_model

CODE = inspect.getsource(textwrap).strip()
SHAPES: dict[str, dict[str, Any]] = {
    "llama": {},
    "llama 3.1": {"rope_factor": 32.0, "rope_theta": 500_000.0, "head_size": 32, "tie_embeddings": False},
    "mistral": {"family": "mistral", "head_size": 12, "tie_embeddings": False},
    "qwen2": {"family": "qwen2"},
    "qwen3": {"family": "qwen3", "head_size": 16, "norm_eps": 1e-2},
}
# As in the tokenizer.json of these models.
LLAMA3 = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}{1,3}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
QWEN = r"(?i:'s|'t|'re|'ve|'m|'ll|'d)|[^\r\n\p{L}\p{N}]?\p{L}+|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n]*|\s*[\r\n]+|\s+(?!\S)|\s+"
NEMO = (
    r"[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}\p{Lo}\p{M}]*[\p{Ll}\p{Lm}\p{Lo}\p{M}]+|[^\r\n\p{L}\p{N}]?[\p{Lu}\p{Lt}\p{Lm}"
    r"\p{Lo}\p{M}]+[\p{Ll}\p{Lm}\p{Lo}\p{M}]*|\p{N}| ?[^\s\p{L}\p{N}]+[\r\n/]*|\s*[\r\n]+|\s+(?!\S)|\s+"
)


def random_model(**shape: Any) -> Transformer:
    """All parameters are random, also biases, norms and adapters. The vocabulary is larger than the tokenizer's."""
    model = small_model(small_config(vocab_size=700, context=128).model_copy(update=shape))
    add_adapters(model, 2)
    generator = torch.Generator().manual_seed(0)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(0.2 * torch.randn(parameter.shape, generator=generator))
    return model


def written(folder: Path, model: Transformer, *, data: bytes = DATA, precision: TensorType = "float32") -> Path:
    tokenizer = GgufTokenizer(data, end_of_text=END_OF_TEXT, vocab_size=model.config.vocab_size, end_ids=[])
    path = folder / "model.gguf"
    write_gguf(
        path,
        settings=model_settings(model.config),
        weights=merged_weights(model),
        tokenizer=tokenizer,
        precision=precision,
        texts={},
    )
    return path


def byte_level(pattern: str, *, ignore_merges: bool = False) -> Any:
    """A tokenizer whose merges cross words and digits, so that any other way of splitting gives other tokens."""
    tokenizer = tokenizers.Tokenizer(tokenizers.models.BPE(ignore_merges=ignore_merges))
    tokenizer.pre_tokenizer = to_bytes = pre_tokenizers.ByteLevel(add_prefix_space=False, use_regex=False)
    trainer = tokenizers.trainers.BpeTrainer(
        vocab_size=350, special_tokens=[END_OF_TEXT, "<s>"], initial_alphabet=to_bytes.alphabet(), show_progress=False
    )
    tokenizer.train_from_iterator(SAMPLES, trainer)
    tokenizer.add_tokens(["<think>"])
    tokenizer.pre_tokenizer = pre_tokenizers.Sequence([pre_tokenizers.Split(Regex(pattern), "isolated"), to_bytes])
    return tokenizer


def sentencepiece() -> Any:
    trained = tokenizers.SentencePieceBPETokenizer()
    trained.pre_tokenizer = pre_tokenizers.Metaspace(split=False)  # so that runs of spaces become tokens
    trained.train_from_iterator(
        CODE.splitlines(), vocab_size=400, special_tokens=["<unk>", "<s>", END_OF_TEXT], show_progress=False
    )
    document = json.loads(trained.to_str()) | {"normalizer": None}
    document["model"]["byte_fallback"] = True
    vocabulary = document["model"]["vocab"]
    # A converted SentencePiece model lists every pair that gives a token, in the order of the tokens.
    pairs = [
        [token[:cut], token[cut:]] for token in sorted(vocabulary, key=vocabulary.get) for cut in range(len(token))
    ]
    document["model"]["merges"] = [pair for pair in pairs if vocabulary.keys() >= set(pair)]
    vocabulary |= {f"<0x{byte:02X}>": len(vocabulary) + byte for byte in range(256)}
    return tokenizers.Tokenizer.from_str(json.dumps(document))


def tokenizer_like(name: str) -> bytes:
    patterns = {
        "llama 3": LLAMA3,
        "llama 3.0": LLAMA3,
        "qwen": QWEN,
        "nemo": NEMO,
        "smollm": "",
        "ours": "",
        "olmo": "",
    }
    tokenizer = (
        byte_level(patterns[name], ignore_merges=name in ("llama 3", "nemo")) if name in patterns else sentencepiece()
    )
    words = pre_tokenizers.ByteLevel(add_prefix_space=False)
    if name == "ours":
        tokenizer.pre_tokenizer = words
    elif name == "smollm":
        tokenizer.pre_tokenizer = pre_tokenizers.Sequence([pre_tokenizers.Digits(individual_digits=True), words])
    elif name == "llama 2":
        tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
        tokenizer.pre_tokenizer = None
    elif name == "mistral":
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace(prepend_scheme="first", split=False)
    elif name == "olmo":
        matches = pre_tokenizers.Split(Regex(LLAMA3), "removed", invert=True)
        tokenizer.pre_tokenizer = pre_tokenizers.Sequence([matches, tokenizer.pre_tokenizer[1]])
    elif name == "gemma":
        tokenizer.normalizer = normalizers.Replace(" ", "▁")
        tokenizer.pre_tokenizer = pre_tokenizers.Split(" ", "merged_with_previous")
        tokenizer.add_tokens([tokenizers.AddedToken(text, normalized=False) for text in ("\n\n", "▁▁")])
    if name in ("llama 2", "llama 3", "mistral", "gemma"):
        tokenizer.post_processor = TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    return str(tokenizer.to_str()).encode()


@pytest.mark.slow_after(1)
@needs_llama_cpp
@pytest.mark.parametrize("name", list(SHAPES))
def test_every_family_with_merged_adapters_gives_the_same_probabilities_in_llama_cpp(tmp_path: Path, name: str) -> None:
    model = random_model(**SHAPES[name])
    with llama_server(written(tmp_path, model)) as request:
        for prompt in TOKENS.tolist():
            # The server refuses to answer with a part of a character, so it is made to choose a letter.
            letter = [[Tokenizer(DATA).encode("a")[0], 100.0]]
            answer = request("/completion", prompt=prompt, n_predict=1, temperature=0, n_probs=5, logit_bias=letter)
            for choice in answer["completion_probabilities"][0]["top_logprobs"]:
                assert our_choices(model, prompt, [choice["id"]])[1] == pytest.approx([choice["logprob"]], abs=1e-3)


@pytest.mark.slow_after(1)
@needs_llama_cpp
@pytest.mark.parametrize(
    "name", ["ours", "smollm", "llama 3", "llama 3.0", "qwen", "nemo", "llama 2", "mistral", "olmo", "gemma"]
)
def test_every_kind_of_tokenizer_gives_the_same_ids_in_llama_cpp(tmp_path: Path, name: str) -> None:
    data = tokenizer_like(name)
    with llama_server(written(tmp_path, random_model(), data=data)) as request:
        for text in (*SAMPLES, TEXTS[17], CODE, "a<think>b"):
            assert their_tokens(request, text) == Tokenizer(data).encode(text)
        assert "x    y" in request("/detokenize", tokens=Tokenizer(data).encode("x    y"))["content"]
        assert "▁" not in request("/detokenize", tokens=list(range(Tokenizer(data).vocab_size)))["content"]


@needs_llama_cpp
def test_words_with_combining_marks_give_the_same_ids_in_llama_cpp(tmp_path: Path) -> None:
    texts = HINDI, f"({HINDI})। १२ น้ำที่ ❤️! e\u0301", *SAMPLES
    data = train_tokenizer(texts, 600)
    with llama_server(written(tmp_path, random_model(), data=data)) as request:
        assert [their_tokens(request, text) for text in texts] == Tokenizer(data).encode_many(texts)


@pytest.mark.parametrize("precision", ["q8_0", "q4_0"])
def test_only_matrices_with_whole_blocks_are_quantised(tmp_path: Path, precision: TensorType) -> None:
    tensors = gguf.GGUFReader(written(tmp_path, random_model(family="qwen2"), precision=precision)).tensors
    kinds = {tensor.name: tensor.tensor_type.name for tensor in tensors}
    assert kinds["blk.1.ffn_up.weight"] == precision.upper()
    assert kinds["blk.1.ffn_down.weight"] == "F16", "its rows have 48 values"
    assert kinds["blk.1.attn_q.bias"] == kinds["output_norm.weight"] == "F32"
    assert kinds["token_embd.weight"] == "Q8_0"
    assert "output.weight" not in kinds, "the head is the embedding"


def test_a_tokenizer_that_llama_cpp_would_split_differently_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"way of splitting text .* wrong tokens"):
        written(tmp_path, random_model(), data=byte_level(r"\w+").to_str().encode())
    lowering = byte_level(QWEN)
    lowering.normalizer = normalizers.Lowercase()
    with pytest.raises(DataError, match="normaliser"):
        written(tmp_path, random_model(), data=lowering.to_str().encode())


@pytest.mark.parametrize("shape", [{"family": "qwen2", "head_size": 16}, {"family": "qwen3", "rope_factor": 8.0}])
def test_a_shape_that_llama_cpp_cannot_compute_is_refused(tmp_path: Path, shape: dict[str, Any]) -> None:
    with pytest.raises(DataError, match=r"setting (head_dim = 16|rope_type = llama3)"):
        written(tmp_path, random_model(**shape))


def test_weights_that_overflow_float16_are_refused(tmp_path: Path) -> None:
    model = random_model()
    model.get_parameter("model.embed_tokens.weight")[0, 0] = 1e5
    with pytest.raises(DataError, match="too large for float16"):
        written(tmp_path, model, precision="float16")


def test_a_model_with_a_sliding_window_keeps_its_context(tmp_path: Path) -> None:
    model = random_model(family="mistral", max_sequence_tokens=512, sliding_window=128)
    fields = gguf.GGUFReader(written(tmp_path, model)).fields
    assert [fields[f"llama.{key}"].contents() for key in ("context_length", "attention.sliding_window")] == [512, 128]


@needs_llama_cpp
def test_llama_cpp_ignores_the_sliding_window(tmp_path: Path) -> None:
    """docs/guides/ollama.md says so. If this test fails, llama.cpp may have changed, and that warning can go."""
    model = random_model(family="mistral", sliding_window=16)
    prompt = TOKENS[0].tolist()
    letter = [[Tokenizer(DATA).encode("a")[0], 100.0]]
    with llama_server(written(tmp_path, model)) as request:
        answer = request("/completion", prompt=prompt, n_predict=1, temperature=0, n_probs=1, logit_bias=letter)
    (choice,) = answer["completion_probabilities"][0]["top_logprobs"]
    theirs = pytest.approx([choice["logprob"]], abs=1e-3)
    assert our_choices(random_model(family="mistral"), prompt, [choice["id"]])[1] == theirs
    assert our_choices(model, prompt, [choice["id"]])[1] != theirs


@pytest.mark.parametrize(
    ("model", "step", "problem"),
    [
        ({"end_of_word_suffix": "</w>"}, None, "kind"),
        ({}, {"type": "Whitespace"}, "way of splitting text"),
        ({"byte_fallback": True}, {"type": "Whitespace"}, "way of preparing text"),
        ({"byte_fallback": True}, None, "way of writing spaces"),
    ],
)
def test_a_tokenizer_that_llama_cpp_lacks_is_refused(model: dict[str, Any], step: Any, problem: str) -> None:
    document = json.loads(DATA) | {"normalizer": None, "pre_tokenizer": step}
    document["model"] |= model
    with pytest.raises(DataError, match=f"tokenizer's {problem}"):
        GgufTokenizer(json.dumps(document).encode(), end_of_text=END_OF_TEXT, vocab_size=700, end_ids=[])
