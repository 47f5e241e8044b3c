"""Asks a model several questions at once, with greedy decoding. Its reasoning does not count as its answer."""

import time
from collections.abc import Callable, Sequence

from llm_node.results.trained_model import CUT_OFF, Sampling, TrainedModel
from model.data.prompting import Prompter, Reply
from model.data.questions import HeldoutQuestion
from model.data.sequence_length import MAX_CHOSEN_SEQUENCE_TOKENS

REASONING_TOKENS = 512


def question_prompt(model: TrainedModel, prompter: Prompter, question: HeldoutQuestion) -> list[int]:
    """Empty if the template refuses the conversation, or if the prompt is too long."""
    prompt = prompter.prompt(question.messages, tools=question.tools)
    return prompt if len(prompt) < max_asked_tokens(model) else []


def max_asked_tokens(model: TrainedModel) -> int:
    """The limit for a prompt, and for reasoning. Questions can come from the organiser, and long ones need much memory."""
    manifest = model.manifest
    return min(manifest.model.max_sequence_tokens, max(manifest.inner.sequence_tokens, MAX_CHOSEN_SEQUENCE_TOKENS))


def ask_all(
    model: TrainedModel,
    prompter: Prompter,
    prompts: Sequence[Sequence[int]],
    *,
    answer_tokens: int,
    reasoning_tokens: int = REASONING_TOKENS,
    deadline_s: float,
    is_enough: Callable[[int, str], bool] = lambda number, answer: False,
) -> list[Reply]:
    """The reply to each prompt. If a reply is cut off, even in its reasoning, its answer ends with CUT_OFF.

    The KV cache grows with the limit of tokens. So the first pass allows only `answer_tokens`. A reply that is still
    reasoning then is generated again, with the higher limit.

    Args:
        answer_tokens: the most tokens of an answer. `reasoning_tokens` is the same for the reasoning before it.
        deadline_s: all replies are cut off at this `time.monotonic()`.
        is_enough: gets the number of a prompt and its answer so far, and says whether to cut that off.
    """

    def is_done(number: int, text: str) -> bool:
        answer = prompter.split(text, is_complete=False).answer
        return is_enough(number, answer) or len(model.tokenizer.encode(answer)) > answer_tokens

    def write(numbers: Sequence[int], num_tokens: int) -> dict[int, str]:
        texts = model.answer_all(
            [prompts[number] for number in numbers],
            Sampling(max_tokens=num_tokens),
            deadline_s=deadline_s,
            is_enough=lambda row, text: is_done(numbers[row], text),
        )
        return dict(zip(numbers, texts, strict=True))

    def reply(text: str) -> Reply:
        reasoning, answer = prompter.split(text.removesuffix(CUT_OFF), is_complete=not text.endswith(CUT_OFF))
        return Reply(reasoning, answer.strip() + CUT_OFF * text.endswith(CUT_OFF))

    written = write(range(len(prompts)), answer_tokens)
    unfinished = [
        number
        for number, text in written.items()
        if text.endswith(CUT_OFF) and reply(text).reasoning and not is_done(number, text.removesuffix(CUT_OFF))
    ]
    if unfinished and time.monotonic() < deadline_s:
        written |= write(unfinished, min(reasoning_tokens, max_asked_tokens(model)) + answer_tokens)
    return [*map(reply, written.values())]
