"""The answers that `train` and `export` show at their end.

Each step of generating reads all weights, however few texts it continues. So each model gets its examples, the general
questions and the first scored questions in one batch.
"""

import time
from collections.abc import Sequence
from contextlib import closing
from typing import NamedTuple

import numpy as np

from llm_node.results.asking import ask
from llm_node.results.evaluation import heldout_questions, heldout_tokens
from llm_node.results.exact_match import Scoring
from llm_node.results.examples import Example, ExampleQuestions, continue_texts
from llm_node.results.forgetting import GeneralAnswers, GeneralQuiz
from llm_node.results.scores import AnswerScore
from llm_node.results.trained_model import TrainedModel
from node.computing.device_choice import keeping_weights_on_gpu
from node.storage.home import blobs_of

TRAINED_S = 60.0
"""The trained model's answers are cut off after this time."""
START_S = 30.0
"""The initial model's answers are cut off after this time."""


class FinalAnswers(NamedTuple):
    """`general` is None if the model was not asked the general questions."""

    examples: Sequence[Example]
    score: AnswerScore
    general: GeneralAnswers | None


@keeping_weights_on_gpu()
def final_answers(start: TrainedModel, trained: TrainedModel) -> FinalAnswers:
    """What both models write for the held-out data and the general questions."""
    assert trained.run_folder
    store = blobs_of(trained.run_folder)
    questions = heldout_questions(trained, store)
    with closing(trained.prompter()) as prompter:
        scoring = Scoring(trained, prompter, questions, is_quick=True)
        examples = ExampleQuestions(trained, prompter, questions)
        quiz = GeneralQuiz(trained, prompter)
        deadline_s = time.monotonic() + TRAINED_S
        ask(
            trained, prompter, [*examples.for_trained, *quiz.for_trained, *scoring.first_queries], deadline_s=deadline_s
        )
        score = scoring.finish(deadline_s=deadline_s)
        ask(start, prompter, [*examples.for_start(), *quiz.for_start()], deadline_s=time.monotonic() + START_S)
    if examples.for_trained:
        return FinalAnswers(examples.result(), score, quiz.result())
    text = np.concatenate([*heldout_tokens(trained, store).values()])
    return FinalAnswers(continue_texts(start, trained, text, limit_s=min(START_S, TRAINED_S)), score, quiz.result())


@keeping_weights_on_gpu()
def quick_score(model: TrainedModel) -> AnswerScore:
    """The score on as many held-out questions as the model answers quickly."""
    assert model.run_folder
    with closing(model.prompter()) as prompter:
        scoring = Scoring(model, prompter, heldout_questions(model, blobs_of(model.run_folder)), is_quick=True)
        deadline_s = time.monotonic() + TRAINED_S
        ask(model, prompter, scoring.first_queries, deadline_s=deadline_s)
        return scoring.finish(deadline_s=deadline_s)
