"""Counts the tokens and duplicates of a source, for the report of `init` and of a peer with local data."""

from dataclasses import dataclass

import numpy as np

from model.data.encoding import Encoded


@dataclass
class TokenCounts:
    """The counts of one source. Duplicates, copies and prefixes (turns.py) are counted only as such.

    Attributes:
        num_trained: tokens that count in the loss.
        num_copies: duplicates that are trained too (`Encoded.copy_key`).
        num_samples: the samples of all conversations (samples.py).
        num_windowed: conversations that were divided into windows.
    """

    num_tokens: int = 0
    num_trained: int = 0
    num_bytes: int = 0
    num_duplicates: int = 0
    num_copies: int = 0
    num_prefixes: int = 0
    num_documents: int = 0
    num_conversations: int = 0
    num_samples: int = 0
    num_windowed: int = 0

    @property
    def is_chat(self) -> bool:
        """Whether all documents are conversations."""
        return self.num_conversations == self.num_documents

    def add(self, document: Encoded, *, is_duplicate: bool, is_copy: bool = False) -> None:
        """Count a document."""
        if is_copy:
            self.num_copies += 1
        elif is_duplicate:
            self.num_duplicates += 1
        else:
            self._count(document, 1)

    def drop_prefix(self, document: Encoded) -> None:
        """Take back a conversation that was counted, because a longer one contains it."""
        self.num_prefixes += document.num_copies
        self.num_copies -= document.num_copies - 1
        self._count(document, -1)

    def _count(self, document: Encoded, sign: int) -> None:
        self.num_documents += sign
        self.num_tokens += sign * len(document.tokens)
        self.num_trained += sign * int(np.count_nonzero(document.tokens >= 0))
        self.num_bytes += sign * document.num_bytes
        if document.is_conversation:
            self.num_conversations += sign
            self.num_samples += sign * document.num_samples
            self.num_windowed += sign * document.is_windowed

    def lines(self, *, is_trained: bool = True) -> list[str]:
        """The counts in words."""
        fraction = self.num_trained / max(self.num_tokens - 2 * self.num_samples, 1)
        percent = f"{100 * fraction:.0f}" if fraction >= 0.01 else f"{100 * fraction:.2g}"
        use = "are trained" if is_trained else "count in the loss"
        lines = [f"{self.num_tokens:,} tokens, of which {percent} % {use}; duplicates dropped: {self.num_duplicates:,}"]
        if self.num_copies:
            lines.append(
                "Conversations that a file repeats are trained as often, unless they are held out; if that is not "
                f"intended, remove the copies: {self.num_copies:,}"
            )
        if self.num_prefixes:
            lines.append(
                "Records that a longer one continues are dropped, so that their answers are trained only once: "
                f"{self.num_prefixes:,}"
            )
        if self.num_windowed:
            lines.append(
                "Conversations that are longer than a sequence are trained in windows with the system prompt and the "
                f"recent turns: {self.num_windowed:,}"
            )
        elif self.num_samples > self.num_conversations:
            lines.append(
                f"{self.num_conversations:,} conversations give {self.num_samples:,} samples, because the chat template "
                "writes earlier turns differently from the last one"
            )
        return lines
