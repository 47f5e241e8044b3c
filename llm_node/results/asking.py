"""Asks a model several questions at once, with greedy decoding. Its reasoning does not count as its answer."""

import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass

from llm_node.results.trained_model import CUT_OFF, Sampling, TrainedModel
from model.data.prompting import Prompter, Reply
from model.data.questions import HeldoutQuestion
from model.data.sequence_length import MAX_CHOSEN_SEQUENCE_TOKENS

REASONING_TOKENS = 512
MAX_BATCH_SIZE = 48
MAX_BATCH_TOKENS = 8192
"""The tokens of all prompts and answers in a batch, with their padding. This limits the size of its KV cache."""


@dataclass(eq=False, kw_only=True)
class Query:
    """A prompt, and the limits for its reply. `ask` fills in the last two fields.

    Attributes:
        answer_tokens: the most tokens of the answer. `reasoning_tokens` is the same for the reasoning before it.
        is_enough: gets the answer so far, and says whether to cut it off.
        reply: if it is cut off, even in its reasoning, its answer ends with CUT_OFF.
        is_late: whether the deadline has cut it off.
    """

    prompt: Sequence[int]
    answer_tokens: int
    reasoning_tokens: int = REASONING_TOKENS
    is_enough: Callable[[str], bool] = lambda answer: False
    reply: Reply | None = None
    is_late: bool = False

    @property
    def answer(self) -> str:
        """Empty until the model has been asked."""
        return self.reply.answer if self.reply else ""


def question_prompt(model: TrainedModel, prompter: Prompter, question: HeldoutQuestion) -> list[int]:
    """Empty if the template refuses the conversation, or if the prompt is too long."""
    prompt = prompter.prompt(question.messages, tools=question.tools)
    return prompt if len(prompt) < max_asked_tokens(model) else []


def max_asked_tokens(model: TrainedModel) -> int:
    """The limit for a prompt, and for reasoning. Questions can come from the organiser, and long ones need much memory."""
    manifest = model.manifest
    return min(manifest.model.max_sequence_tokens, max(manifest.inner.sequence_tokens, MAX_CHOSEN_SEQUENCE_TOKENS))


def batches(
    queries: Sequence[Query], limit: Callable[[Query], int] = lambda query: query.answer_tokens
) -> Iterator[list[Query]]:
    """Consecutive queries, as many as are generated together. `limit` gives the most new tokens for each."""
    batch: list[Query] = []
    for query in queries:
        larger = [*batch, query]
        width = max(len(member.prompt) for member in larger) + max(map(limit, larger))
        if batch and (len(larger) > MAX_BATCH_SIZE or len(larger) * width > MAX_BATCH_TOKENS):
            yield batch
            larger = [query]
        batch = larger
    if batch:
        yield batch


def ask(model: TrainedModel, prompter: Prompter, queries: Sequence[Query], *, deadline_s: float = math.inf) -> None:
    """Give each query its reply. All replies are cut off at the `time.monotonic()` `deadline_s`.

    The KV cache grows with the limit of tokens. So the first pass allows only `answer_tokens`. A reply that is still
    reasoning then is generated again, with the higher limit. Each query has its own limits, so that its
    reply does not depend on the others.
    """

    def is_done(query: Query, text: str) -> bool:
        answer = prompter.split(text, is_complete=False).answer
        return query.is_enough(answer) or len(model.tokenizer.encode(answer)) > query.answer_tokens

    def with_reasoning(query: Query) -> int:
        return min(query.reasoning_tokens, max_asked_tokens(model)) + query.answer_tokens

    def write(batch: Sequence[Query], limits: Sequence[int]) -> list[Query]:
        """Returns the queries that need more tokens for their reasoning."""
        texts = model.answer_all(
            [query.prompt for query in batch],
            Sampling(max_tokens=max(limits)),
            deadline_s=deadline_s,
            is_enough=lambda row, text: is_done(batch[row], text),
            limits=limits,
        )
        unfinished = []
        for query, text in zip(batch, texts, strict=True):
            is_cut_off = text.endswith(CUT_OFF)
            reasoning, answer = prompter.split(text.removesuffix(CUT_OFF), is_complete=not is_cut_off)
            query.reply = Reply(reasoning, answer.strip() + CUT_OFF * is_cut_off)
            needs_more = is_cut_off and not is_done(query, text.removesuffix(CUT_OFF))
            query.is_late = needs_more and time.monotonic() >= deadline_s
            unfinished += [query] if needs_more and reasoning and not query.is_late else []
        return unfinished

    for batch in batches(queries):
        unfinished = write(batch, [query.answer_tokens for query in batch])
        for longer in batches(unfinished, with_reasoning):
            write(longer, [*map(with_reasoning, longer)])
