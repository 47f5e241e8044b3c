"""How answers are compared, and the scores of fields and classes."""

import pytest

from llm_node.cli.reports.answers import score_lines
from llm_node.results.scores import AnswerScore, Prediction, Proportion
from model.data.questions import HeldoutQuestion


def scored(*pairs: tuple[str, str]) -> AnswerScore:
    """Each pair has the expected answer and the model's."""
    messages = [{"role": "user", "content": "?"}]
    return AnswerScore(
        predictions=[
            Prediction(question=HeldoutQuestion([*messages], None, "", expected), answer=answer)
            for expected, answer in pairs
        ]
    )


@pytest.mark.parametrize(
    ("expected", "answer", "is_correct"),
    [
        ('{"a": 1, "b": "\\u00a3"}', '{\n  "b":"£",\n  "a":1.0\n}', True),
        ('[{"a": 1, "b": 2}]', '[{"b": 2, "a": 1}]', True),
        ("[1, 2]", "[2, 1]", False),
        ('{"a": 1}', '{"a": true}', False),
        ('{"a": 1}', '{"a": "1"}', False),
        ('{"a": {}}', '{"a": []}', False),
        ('{"a": 1}', '{"a": 1, "b": null}', False),
        ('{"a": 1}', '{"a": 1} …', False),
        ("1.10", "1.1", False),
        pytest.param("[" * 5000 + "]" * 5000, "[" * 5000 + "]" * 5000, True, id="too deep for JSON"),
    ],
)
def test_json_is_compared_by_value(expected: str, answer: str, is_correct: bool) -> None:
    assert scored((expected, answer)).accuracy == (is_correct, 1)


def test_each_field_has_a_score_in_which_missing_and_added_values_are_wrong() -> None:
    score = scored(
        ('{"name": "A", "place": {"city": "B"}, "tags": [1]}', '{"name": "A", "place": {"city": "C"}, "tags": [1]}'),
        ('{"name": "D"}', '{"name": "D", "tags": []}'),
        ('{"name": "E", "place": {"city": "F"}}', '{"name": "E", "place'),
    )
    assert score.fields == {"name": (2, 3), "place.city": (0, 2), "tags": (1, 2)}
    assert (score.accuracy, score.num_invalid_json, score.classes) == ((0, 3), 1, {})
    assert "field accuracy place.city 0 % (0/2) tags 50 % (1/2)" in " ".join(" ".join(score_lines("x", score)).split())


def test_labels_have_recall_and_precision() -> None:
    score = scored(("a", "a"), ("b", "b"), ("b", "a"), ("b", "b"), ("a", "other"), ("c", "c"), ("c", "c"))
    assert score.classes == {"b": ((2, 3), (2, 2)), "a": ((1, 2), (1, 2)), "c": ((2, 2), (2, 2))}
    assert (score.baseline, score.is_at_baseline) == (("b", (3, 7)), False)
    brief = "\n".join(score_lines("x", score, is_brief=True))
    assert "\n  a " in brief
    assert "\n  c " not in brief


def test_a_perfect_score_on_only_one_label_gets_a_warning() -> None:
    score = scored(*[("ok", "ok")] * 16)
    assert score.is_at_baseline
    assert "warning: Every expected answer is ok," in "\n".join(score_lines("x", score, is_brief=True))
    assert scored(("ok", "ok")).baseline is None


def test_names_from_the_data_cannot_command_the_terminal() -> None:
    answer = '{"\\u001b[2J": "\x9b"}'
    assert all(map(str.isprintable, score_lines("\x1b", scored((answer, answer), (answer, "\x1b"), ("b", "b")))))


@pytest.mark.parametrize(
    ("counts", "interval"), [((81, 263), (0.2553, 0.3662)), ((0, 20), (0.0, 0.1611)), ((1, 29), (0.0061, 0.1718))]
)
def test_the_interval_is_that_of_wilson(counts: tuple[int, int], interval: tuple[float, float]) -> None:
    """The values are from Newcombe (1998), Statistics in Medicine 17, 857."""
    assert Proportion(*counts).interval == pytest.approx(interval, abs=1e-4)
