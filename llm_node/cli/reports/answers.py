"""What `train` and `evaluate` show of the answers of the initial and the trained model."""

from llm_node.results.examples import Example
from llm_node.results.forgetting import GENERAL_QUESTIONS, GeneralAnswers
from llm_node.results.scores import AnswerScore, Proportion
from protocol.helpers.safe_text import escaped

_SHOWN_CHARS = 200
"""Only the end of a longer prompt or reasoning is shown."""
_NAME_CHARS = 40
NUM_WRONG_SHOWN = 3
NUM_WEAKEST_SHOWN = 5


def example_lines(example: Example) -> list[str]:
    """An empty line, the prompt, and what each model has written. The lines are safe to print."""
    lines = [""]
    texts = {
        "prompt": _end_of(example.prompt),
        "correct": example.expected,
        "before": example.before,
        "reasoning": _end_of(example.reasoning) or None,
        "after": example.after,
    }
    width = len("reasoning " if example.reasoning else "correct ")
    for label, text in texts.items():
        if text is not None:
            first, *others = map(escaped, text.strip("\n").expandtabs(4).split("\n"))
            lines += [f"  {label:{width}}{first}", *(f"  {'':{width}}{line}" for line in others if line.strip())]
    return lines


def _end_of(text: str) -> str:
    return "… " * (len(text) > _SHOWN_CHARS) + text[-_SHOWN_CHARS:]


def score_lines(name: str, score: AnswerScore, *, is_brief: bool = False, shows_wrong: bool = True) -> list[str]:
    """An empty line, the scores on the data with this name, and a few wrong answers. Empty if it has no conversations.

    Args:
        is_brief: show only the weakest fields and classes.
        shows_wrong: if false, leave out the wrong answers.
    """
    skipped = [f"Not scored ({escaped(name)}): {note}." for note in skipped_notes(score)]
    if not score.predictions:
        return ["", *skipped] if skipped else []
    lines = ["", f"Exact match ({escaped(name)}): {accuracy_text(score.accuracy)}", *skipped, *_baseline_lines(score)]
    if score.num_invalid_json:
        lines.append(f"Answers that are not valid JSON: {score.num_invalid_json:,}")
    fields = {name: [accuracy] for name, accuracy in score.fields.items()}
    classes = {name: [*label] for name, label in score.classes.items()}
    lines += _table_lines(["field", "accuracy"], fields, is_brief=is_brief)
    lines += _table_lines(["class", "recall", "precision"], classes, is_brief=is_brief)
    if not (shows_wrong and score.wrong):
        return lines
    lines += ["", "Examples of wrong answers:"]
    for wrong in score.wrong[:NUM_WRONG_SHOWN]:
        prompt = wrong.question.messages[-1]["content"]
        lines += example_lines(
            Example(prompt=prompt, expected=wrong.expected, reasoning=wrong.reasoning, after=wrong.answer)
        )
    return lines


def skipped_notes(score: AnswerScore) -> list[str]:
    """How many conversations were not scored, for each reason."""
    return [f"{count:,} conversation{'s' * (count > 1)}, because {reason}" for reason, count in score.skipped.items()]


def accuracy_text(accuracy: Proportion) -> str:
    """The accuracy with its uncertainty."""
    low, high = (round(100 * end) for end in accuracy.interval)
    return f"{proportion_text(accuracy)}; 95 % confidence interval: {low} to {high} %"


def proportion_text(proportion: Proportion) -> str:
    """It is rounded down, so that 100 % means all."""
    num_correct, num_asked = proportion
    return f"{100 * num_correct // num_asked} % ({num_correct}/{num_asked})" if num_asked else "–"


def _baseline_lines(score: AnswerScore) -> list[str]:
    if score.baseline is None:
        return []
    label, accuracy = score.baseline
    if len(score.classes) == 1:
        return [
            f"warning: Every expected answer is {escaped(label, _NAME_CHARS)}, so always giving it scores 100 %. "
            "Test other answers with `llm-node evaluate --data FILE`."
        ]
    fact = f"the commonest answer, {escaped(label, _NAME_CHARS)}, which scores {proportion_text(accuracy)}."
    if score.is_at_baseline:
        remedy = "Add examples of the answers that it gets wrong, or train longer."
        return [f"warning: The model is no better than always giving {fact} {remedy}"]
    return [f"The baseline is to always give {fact}"]


def _table_lines(header: list[str], scores: dict[str, list[Proportion]], *, is_brief: bool) -> list[str]:
    """The weakest rows come first."""
    names = sorted(scores, key=lambda name: scores[name][0].value)
    if is_brief:
        names = [name for name in names if scores[name][0].value < 1][:NUM_WEAKEST_SHOWN]
    if not names:
        return []
    rows = [header, *([escaped(name, _NAME_CHARS), *map(proportion_text, scores[name])] for name in names)]
    first, *widths = (max(map(len, column)) for column in zip(*rows, strict=True))
    lines = ["  ".join(["", name.ljust(first), *map(str.rjust, cells, widths, strict=False)]) for name, *cells in rows]
    others = [f"  `llm-node evaluate` shows all {len(scores):,} rows."] * (len(names) < len(scores))
    return ["", *lines, *others]


def forgetting_lines(answers: GeneralAnswers | None) -> list[str]:
    """The number of correct answers to general questions. If many are lost, an example and a warning follow."""
    if answers is None:
        return []
    if not answers.is_complete:
        return ["General questions take too long here. To see what the model has forgotten, run `llm-node evaluate`."]
    count = f"General questions: {answers.num_correct}/{len(GENERAL_QUESTIONS)} correct"
    if answers.has_timed_out and not answers.has_forgotten:
        return [
            count,
            "warning: The model may have forgotten how to answer general questions. The initial model took too long "
            "to answer them; `llm-node evaluate` compares both.",
        ]
    if not answers.has_forgotten:
        return [count + "; the initial model was hardly better" * answers.are_mostly_wrong]
    remedy = "Use it only for that task, and the initial model for everything else"
    if answers.could_keep_skills:
        remedy = "Use it only for that task, or train again with --keep-skills"
    return [
        count,
        *example_lines(answers.lost[0]),
        "",
        "warning: The model has forgotten how to answer general questions. This is usual after training on one narrow "
        f"task. {remedy}.",
    ]
