"""A trained preset and a real chat model give the same tokens, continuation and perplexity in llama.cpp."""

import inspect
import textwrap
from pathlib import Path
from typing import Any

import pytest
import torch

from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import TrainedModel
from tests.llm_node.results.exports import started
from tests.model.formats.llama_cpp import (
    SAMPLES,
    llama_server,
    needs_llama_cpp,
    our_choices,
    perplexities,
    their_continuation,
    their_tokens,
)
from tests.model.shapes import our_decoder

pytestmark = needs_llama_cpp
TEXT = inspect.getsource(textwrap)[:4000].strip()


def exported(trained: TrainedModel, folder: Path, **options: Any) -> Path:
    export_model(trained, folder, ExportOptions(format="gguf", force=True, **options))
    return folder / "model.gguf"


def check_tokens_and_continuation(trained: TrainedModel, file: Path) -> None:
    prompt = trained.tokenizer.encode(TEXT)[:12]
    with llama_server(file) as request:
        for text in (*SAMPLES, TEXT):
            assert their_tokens(request, text) == trained.tokenizer.encode(text)
        tokens, scores = their_continuation(request, prompt, 16)
    assert len(set(tokens)) > 4
    our_tokens, our_scores = our_choices(our_decoder(trained.model), prompt, tokens)
    assert tokens == our_tokens
    assert scores == pytest.approx(our_scores, abs=2e-3)


def perplexity_ratio(trained: TrainedModel, file: Path, *, context: int) -> float:
    ours, theirs = perplexities(
        our_decoder(trained.model), file, text=TEXT, tokens=trained.tokenizer.encode(TEXT), context=context
    )
    return theirs / ours


@pytest.mark.slow
def test_a_trained_preset_gives_the_same_results(tmp_path: Path) -> None:
    trained = started(tmp_path, model="1m", settings={"model.vocab_size": 1024})
    tokens = torch.tensor(trained.tokenizer.encode(TEXT))
    optimizer = torch.optim.AdamW(trained.model.requires_grad_().parameters(), lr=3e-3)
    for step in range(40):
        optimizer.zero_grad()
        trained.model.loss(tokens[step % 8 :].unfold(0, 33, 128)).backward()  # type: ignore[no-untyped-call]
        optimizer.step()
    check_tokens_and_continuation(trained, exported(trained, tmp_path / "out"))
    for options in ({}, {"dtype": "float16"}, {"dtype": "bfloat16"}, {"quantize": "q8_0"}):
        file = exported(trained, tmp_path / "out", **options)
        assert perplexity_ratio(trained, file, context=32) == pytest.approx(1.0, abs=0.01)


@pytest.mark.very_slow
def test_smollm2_gives_the_same_results_and_ends_its_answer(tmp_path: Path) -> None:
    trained = started(tmp_path, model="HuggingFaceTB/SmolLM2-135M-Instruct", rank=2)
    export_model(trained, tmp_path / "folder", ExportOptions())
    assert round((tmp_path / "folder" / "model.safetensors").stat().st_size / 1e6) == 538
    check_tokens_and_continuation(trained, exported(trained, tmp_path / "out", dtype="float32"))
    file = exported(trained, tmp_path / "out")
    assert perplexity_ratio(trained, file, context=256) == pytest.approx(1.0, abs=0.01)
    for quantize in ("q8_0", "q4_0"):
        with llama_server(exported(trained, tmp_path / "out", quantize=quantize)) as request:
            question = [{"role": "user", "content": "What is the capital of France?"}]
            (answer,) = request("/v1/chat/completions", messages=question, temperature=0, max_tokens=200)["choices"]
        assert "Paris" in answer["message"]["content"]
        assert answer["finish_reason"] == "stop"
