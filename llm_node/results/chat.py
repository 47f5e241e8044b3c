"""A conversation with a trained model. The model's chat template turns the messages into its prompt."""

import shlex
from collections.abc import Iterator
from dataclasses import replace

from llm_node.results.trained_model import Sampling, TrainedModel
from model.data.prompting import Reply
from model.generate import PromptCache
from protocol.errors import UserError


class Chat:
    """Remembers the turns of one conversation. Call `close` at the end.

    Args:
        system: the system prompt; empty for the template's own.

    Raises:
        UserError: the model has no chat template.
    """

    def __init__(self, trained: TrainedModel, sampling: Sampling, *, system: str = "") -> None:
        if not trained.manifest.tokenizer.chat_template:
            generate = shlex.join(["llm-node", "generate", *["--model", trained.source] * bool(trained.source)])
            raise UserError(f"{trained.name} was not trained on conversations; use `{generate}` to continue a text")
        self._trained = trained
        self._generator = trained.generator()
        self._cache = PromptCache()
        self._sampling = sampling
        self._prompter = trained.prompter()
        self._system = [{"role": "system", "content": system}] if system else []
        self._turns: list[dict[str, str]] = []

    def ask(self, question: str) -> Iterator[Reply]:
        """Yield the reply in chunks. As in other programs, only the answer is remembered, and not the reasoning. If the
        caller stops early, that is the answer so far.

        Raises:
            UserError: the question is longer than the model's context, or the chat template refuses the conversation.
        """
        turn = {"role": "user", "content": question}
        tokens = self._prompt(turn)
        answer = {"role": "assistant", "content": ""}
        self._turns += [turn, answer]
        sampling = self._sampling
        self._sampling = replace(sampling, seed=(sampling.seed + 1) % 2**63)
        for chunk in self._prompter.split_chunks(self._trained.answer(tokens, sampling, self._generator, self._cache)):
            answer["content"] += chunk.answer
            yield chunk

    def close(self) -> None:
        """End the process of the chat template."""
        self._prompter.close()

    def _prompt(self, turn: dict[str, str]) -> list[int]:
        """The tokens before the answer. The oldest turns are forgotten if they leave too little room for it."""
        context = self._trained.manifest.model.max_sequence_tokens
        while True:
            tokens = self._prompter.prompt([*self._system, *self._turns, turn])
            if not tokens:
                remedy = "leave out --system" if self._system else "use `llm-node generate` instead"
                raise UserError(f"the model's chat template refuses this conversation; {remedy}")
            if not self._turns or len(tokens) + min(self._sampling.max_tokens, context // 2) <= context:
                break
            del self._turns[:2]
        if len(tokens) >= context:
            raise UserError(f"the message has {len(tokens):,} tokens, but the model reads only {context:,}; shorten it")
        return tokens
