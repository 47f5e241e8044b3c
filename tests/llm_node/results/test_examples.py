"""The answers that `llm-node train` shows at its end."""

import math
from contextlib import closing

import pytest

from llm_node.results.evaluation import heldout_questions, heldout_tokens
from llm_node.results.examples import write_examples
from llm_node.results.trained_model import Sampling, load_trained
from model.data.chat_template import ChatTemplate
from node.runtime.home import Home, blobs_of

pytestmark = pytest.mark.slow


def test_the_model_answers_held_out_questions(chat_home: Home) -> None:
    trained = load_trained(chat_home, None)
    store = blobs_of(chat_home.runs()[0])
    (tokens,) = heldout_tokens(trained, store).values()
    questions = heldout_questions(trained, store)
    examples = write_examples(trained, trained, questions, text=tokens)
    assert [example.after for example in examples] == ["Fine."] * 3
    assert all(example.prompt.startswith(("Zebra ", "Again")) and "#" not in example.prompt for example in examples)
    assert not write_examples(trained, trained, questions, text=tokens, limit_s=0.0)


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
