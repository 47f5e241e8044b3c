"""The answers that `llm-node train` shows at its end."""

import math
from contextlib import closing

import pytest

from llm_node.results.final_answers import final_answers
from llm_node.results.trained_model import Sampling, load_trained
from model.data.chat_template import ChatTemplate
from node.storage.home import Home

pytestmark = pytest.mark.slow


def test_the_model_answers_held_out_questions(chat_home: Home, monkeypatch: pytest.MonkeyPatch) -> None:
    trained = load_trained(chat_home, None)
    examples = final_answers(trained, trained).examples
    assert [example.after for example in examples] == ["Fine."] * 3
    assert all(example.prompt.startswith(("Zebra ", "Again")) and "#" not in example.prompt for example in examples)
    monkeypatch.setattr("llm_node.results.final_answers.TRAINED_S", 0.0)
    assert not final_answers(trained, trained).examples


def test_an_answer_is_cut_off_once_it_is_enough(chat_home: Home) -> None:
    trained = load_trained(chat_home, None)
    with closing(ChatTemplate(trained.manifest.tokenizer.chat_template)) as template:
        text = template.prompt([{"role": "user", "content": "Zebra 1"}])
    assert text
    prompts = [trained.tokenizer.encode_conversations([text])[0][0]] * 2
    (first,) = trained.answer_all(prompts[:1], Sampling(max_tokens=1), deadline_s=math.inf)
    cut, longer = trained.answer_all(
        prompts, Sampling(max_tokens=4), deadline_s=math.inf, is_enough=lambda number, text: number == 0
    )
    assert cut == first != longer
    assert cut.endswith(" …")
