"""Counts the tokens and duplicates of a source, for the report of `init` and of a peer with local data."""

from dataclasses import dataclass

import numpy as np

from model.data.encoding import Encoded


@dataclass
class TokenCounts:
    """The counts of one source. Duplicates are counted only in `num_duplicates`.

    Attributes:
        num_trained: tokens that count in the loss.
        num_samples: the samples of all conversations (samples.py).
    """

    num_tokens: int = 0
    num_trained: int = 0
    num_bytes: int = 0
    num_duplicates: int = 0
    num_documents: int = 0
    num_conversations: int = 0
    num_samples: int = 0

    @property
    def is_chat(self) -> bool:
        """Whether all documents are conversations."""
        return self.num_conversations == self.num_documents

    def add(self, document: Encoded, *, is_duplicate: bool) -> None:
        """Count a document."""
        if is_duplicate:
            self.num_duplicates += 1
            return
        self.num_documents += 1
        self.num_tokens += len(document.tokens)
        self.num_trained += int(np.count_nonzero(document.tokens >= 0))
        self.num_bytes += document.num_bytes
        if document.is_conversation:
            self.num_conversations += 1
            self.num_samples += document.num_samples

    def lines(self, *, is_trained: bool = True) -> list[str]:
        """The counts in words."""
        share = self.num_trained / max(self.num_tokens - 2 * self.num_samples, 1)
        percent = f"{100 * share:.0f}" if share >= 0.01 else f"{100 * share:.2g}"
        use = "are trained" if is_trained else "count in the loss"
        lines = [f"{self.num_tokens:,} tokens, of which {percent} % {use}; duplicates dropped: {self.num_duplicates:,}"]
        if self.num_samples > self.num_conversations:
            lines.append(
                f"{self.num_conversations:,} conversations give {self.num_samples:,} samples, because the chat template "
                "writes earlier turns differently from the last one"
            )
        return lines
