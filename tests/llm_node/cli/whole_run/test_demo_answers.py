"""How the demo judges and shows answers."""

from llm_node.cli.whole_run.demo_answers import ShownAnswer, SkillScore, answer_lines, is_correct
from llm_node.cli.whole_run.demo_skills import make_skills


def lines_for(*shown: ShownAnswer) -> list[str]:
    return answer_lines([SkillScore("numbers", 50, 0, 49, [*shown])])


def test_only_the_exact_answer_is_right() -> None:
    assert is_correct(["one", " hundred"], "one hundred")
    for chunks in ([], ["one"], ["one", " hundred", " and"], ["two", " hundred"]):
        assert not is_correct(chunks, "one hundred")


def test_the_table_has_the_score_and_marks_a_wrong_answer() -> None:
    lines = lines_for(
        ShownAnswer("Spell 100", "x", "one hundred", "one hundred"),
        ShownAnswer("Spell 200", "y", "one hundred", "two hundred"),
    )
    assert [" ".join(line.split()) for line in lines[-4:-1]] == [
        "Numbers 0/50 correct 49/50 correct",
        "Spell 100 x one hundred ok",
        "Spell 200 y one hundred WRONG",
    ]


def test_right_answers_are_shown_whole_and_any_bytes_fit_into_80_columns() -> None:
    for skill in make_skills():
        question, answer = max((skill.train | skill.test).items(), key=lambda pair: len(pair[1]))
        lines = lines_for(ShownAnswer(question, "\x1b[2J\n漢" * 20, answer, answer))
        assert answer in lines[-2]
        assert all(len(line) < 80 and line.isprintable() and "漢" not in line for line in lines)
