"""The demo's questions and answers."""

import pytest

from llm_node.cli.whole_run.demo_skills import NUM_TEST_QUESTIONS, make_skills, number_in_words, time_in_words


def test_no_peer_trains_a_test_question() -> None:
    skills = make_skills()
    tested = {question for skill in skills for question in skill.test}
    assert len(tested) == 3 * NUM_TEST_QUESTIONS
    assert not tested & {question for skill in skills for question in skill.train}


def test_a_date_is_written_with_the_name_of_its_month() -> None:
    dates = make_skills()[1].test
    assert dates["Date 2019-02-15"] == "15 February 2019"


@pytest.mark.parametrize(
    ("number", "words"),
    [
        (100, "one hundred"),
        (512, "five hundred and twelve"),
        (840, "eight hundred and forty"),
        (999, "nine hundred and ninety-nine"),
    ],
)
def test_numbers_are_spelt(number: int, words: str) -> None:
    assert number_in_words(number) == words


@pytest.mark.parametrize(
    ("hour", "minute", "words"),
    [(0, 0, "twelve am"), (9, 5, "nine oh five am"), (12, 10, "twelve ten pm"), (23, 59, "eleven fifty-nine pm")],
)
def test_times_are_spelt(hour: int, minute: int, words: str) -> None:
    assert time_in_words(hour, minute) == words
