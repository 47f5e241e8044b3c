"""A greedy answer is that of transformers in fp32, whatever the machine and the other questions of its batch."""

import math
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest
import torch

from llm_node.results.asking import Query, ask
from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import CUT_OFF, Sampling, TrainedModel, load_trained
from model.architectures.layers.precision import Precision
from model.architectures.streaming import frozen_matrices
from model.data.prompting import Prompter, Reply
from node.storage.home import Home
from tests.llm_node.results.exports import started
from tests.model.architectures.wrapped.families import load, publish, trials_in_this_process

NEW_TOKENS = 12


@pytest.fixture
def fast_bf16(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.computing.device_choice.MIN_PARAMETERS_FOR_TRIAL", 0)
    monkeypatch.setattr("node.computing.device_choice.inference_precision", lambda _: Precision(torch.bfloat16))


def greedy(trained: TrainedModel, prompts: list[list[int]]) -> list[str]:
    return trained.answer_all(prompts, Sampling(max_tokens=NEW_TOKENS), deadline_s=math.inf)


def autocast_of_passes(trained: TrainedModel) -> list[bool]:
    """A list that gets, for each forward pass, whether it has 16 bits."""
    found: list[bool] = []
    trained.model.layers[0].register_forward_pre_hook(lambda *_: found.append(torch.is_autocast_enabled("cpu")))
    return found


@pytest.mark.slow
@pytest.mark.usefixtures("fast_bf16")
@pytest.mark.parametrize("family", ["qwen2", "gpt2", "qwen3_moe"])
def test_a_machine_that_prefers_bf16_gives_the_answers_of_transformers_in_fp32(tmp_path: Path, family: str) -> None:
    with trials_in_this_process():
        trained = started(tmp_path, model=str(publish(tmp_path / "base", family)), rank=4, noise=0.05)
    export_model(trained, tmp_path / "out", ExportOptions())
    theirs = load(tmp_path / "out")
    tokens = torch.randint(1, 256, (48, 8), generator=torch.Generator().manual_seed(0))
    rows = theirs.generate(
        tokens,
        attention_mask=torch.ones_like(tokens),
        do_sample=False,
        max_new_tokens=NEW_TOKENS,
        eos_token_id=[*trained.end_ids],
        pad_token_id=trained.tokenizer.eot_id,
    )
    prompts = tokens.tolist()
    expected = [
        "".join(trained._text(row[:8], row[8:], with_special=True)) + CUT_OFF * trained.end_ids.isdisjoint(row[8:])
        for row in rows.tolist()
    ]
    passes = autocast_of_passes(trained)
    assert greedy(trained, prompts) == expected
    assert any(passes) == (family != "qwen3_moe")
    assert greedy(trained, prompts[-1:]) == expected[-1:]
    if any(passes):
        with mock.patch("model.generate._TIE_EPSILONS", 0):
            assert greedy(trained, prompts) != expected, "bf16 alone gives these answers too"


@pytest.mark.usefixtures("fast_bf16")
def test_an_answer_without_a_near_tie_needs_no_pass_in_fp32(chat_home: Home) -> None:
    trained = load_trained(chat_home, None)
    for matrix in frozen_matrices(trained.model):
        matrix.data = matrix.data.bfloat16()
    with closing(trained.prompter()) as prompter:
        certain = prompter.prompt([{"role": "user", "content": "Zebra c"}])
    passes = autocast_of_passes(trained)
    assert [text.strip() for text in greedy(trained, [certain])] == ["Fine."]
    assert {*passes} == {True}


@pytest.mark.parametrize("is_reasoning", [False, True])
def test_a_reply_does_not_depend_on_the_limits_of_other_queries(chat_home: Home, is_reasoning: bool) -> None:
    trained = load_trained(chat_home, None)
    with closing(trained.prompter()) as prompter:
        prompt = prompter.prompt([{"role": "user", "content": "Zebra c"}])

        def reply_beside(*others: Query) -> Reply | None:
            query = Query(prompt=prompt, answer_tokens=1, reasoning_tokens=1)
            ask(trained, splitter, [query, *others])
            return query.reply

        only_reasoning = mock.Mock(Prompter, split=lambda text, is_complete: Reply(text, ""))
        splitter = only_reasoning if is_reasoning else prompter
        assert reply_beside(Query(prompt=prompt, answer_tokens=30)) == reply_beside()
