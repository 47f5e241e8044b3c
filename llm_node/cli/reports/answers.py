"""What `train` and `evaluate` show of the answers of the initial and the trained model."""

from llm_node.results.exact_match import ExactMatches
from llm_node.results.examples import Example
from llm_node.results.forgetting import GENERAL_QUESTIONS, GeneralAnswers
from protocol.helpers.safe_text import escaped

_SHOWN_CHARS = 200
"""Only the end of a longer prompt or reasoning is shown."""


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


def exact_match_lines(name: str, matches: ExactMatches | None) -> list[str]:
    """An empty line, the accuracy on the data with this name, and a few wrong answers."""
    if matches is None:
        return []
    if not matches.num_asked:
        return ["", "Counting the correct answers takes too long here; `llm-node evaluate` does it."]
    percent = 100 * matches.num_correct // matches.num_asked
    line = f"Exact match ({escaped(name)}): {percent} % ({matches.num_correct}/{matches.num_asked} short answers)"
    if matches.num_asked < matches.num_available:
        line += f", sampled from {matches.num_available:,}"
    if matches.wrong:
        line += ". Examples of wrong answers:"
    return ["", line, *(text for example in matches.wrong for text in example_lines(example))]


def forgetting_lines(answers: GeneralAnswers | None) -> list[str]:
    """The number of correct answers to general questions. If many are lost, an example and a warning follow."""
    if answers is None:
        return []
    count = f"General questions: {answers.num_correct}/{len(GENERAL_QUESTIONS)} correct"
    if answers.has_timed_out and not answers.has_forgotten:
        return [
            count,
            "warning: The model may have forgotten how to answer general questions. The initial model took too long "
            "to answer them; `llm-node evaluate` compares both.",
        ]
    if not answers.has_forgotten:
        return [count + "; the initial model was hardly better" * answers.are_mostly_wrong]
    return [
        count,
        *example_lines(answers.lost[0]),
        "",
        "warning: The model has forgotten how to answer general questions. This is usual after training on one narrow "
        "task. Use it only for that task, and the initial model for everything else.",
    ]
