"""The length of a new run in the organiser's terms: `--epochs`, `--tokens` or `--days`."""

import math
import re
from dataclasses import dataclass

from model.data.mixing import MAX_EPOCHS
from protocol.deadlines import DAY_S
from protocol.errors import UserError
from protocol.run.manifest import MAX_TOTAL_EPOCHS, MAX_TOTAL_S, MAX_TOTAL_TOKENS, Manifest
from protocol.run.step_rule import ENOUGH_STEPS

FINE_TUNING_EPOCHS = 3
"""The usual length of supervised fine-tuning, as in Alpaca and in the defaults of Hugging Face's Trainer."""
LARGE_DATA_TOKENS = 100_000_000
"""Fine-tuning begins no further epoch after this many tokens. This is a rule of thumb."""
TINY_DATA_EPOCHS = 10
"""Tiny data is repeated up to this often, so that the run has enough steps."""
MEMORIZING_EPOCHS = 25
MEMORIZING_SEQUENCES = 100
"""A run that memorizes its data trains at least this many of both. SmolLM2-135M then learns twelve facts exactly."""
TOKENS_PER_PARAMETER = 20
"""For a new model (Hoffmann et al., arXiv 2203.15556)."""
MAX_LENGTH_FACTOR = 16
"""A default length grows at most this much. More would be far outside the runs to which the scaling law was fitted."""
_FACTORS = {"": 1.0, "k": 1e3, "m": 1e6, "b": 1e9, "g": 1e9, "t": 1e12}
_TOKENS = re.compile(r"(\d+\.?\d*(?:e\+?\d+)?) ?([kmbgt]?)")


def parse_tokens(text: str) -> int:
    """A number of tokens such as 2B, 1.5G, 500M, 300k or 2e9.

    Raises:
        UserError: it is no such number, or out of range.
    """
    found = _TOKENS.fullmatch(text.strip().lower().replace("_", ""))
    tokens = float(found[1]) * _FACTORS[found[2]] if found else 0.0
    if not 1 <= tokens <= MAX_TOTAL_TOKENS:
        raise UserError(f"--tokens {text[:40]!a} is not a usable number of tokens; write it like 2B, 500M, 300k or 2e9")
    return round(tokens)


def default_epochs(manifest: Manifest, *, own_tokens: int = 0) -> float:
    """The length that suits the model and the data. `own_tokens` is the size of the organiser's local data, if known."""
    tokens = manifest.train_tokens or own_tokens
    if not tokens:
        return MEMORIZING_EPOCHS if manifest.memorizes else FINE_TUNING_EPOCHS
    if manifest.memorizes:
        return max(MEMORIZING_EPOCHS, math.ceil(MEMORIZING_SEQUENCES * manifest.inner.sequence_tokens / tokens))
    if not manifest.is_fine_tuning:
        return min(TOKENS_PER_PARAMETER * manifest.num_parameters / tokens, MAX_EPOCHS)
    usual = min(math.ceil(LARGE_DATA_TOKENS / tokens), FINE_TUNING_EPOCHS)
    needed = math.ceil(ENOUGH_STEPS * manifest.inner.sequence_tokens / tokens)
    return max(usual, min(needed, TINY_DATA_EPOCHS))


def with_automatic_length(manifest: Manifest, *, source_epochs: float = 1.0) -> Manifest:
    """A copy whose length may grow with the swarm, as far as that repeats the data at most MAX_EPOCHS times.

    Args:
        source_epochs: how often the shards already contain the source that mixing repeats most.
    """
    sync = manifest.sync
    data_tokens = int(MAX_EPOCHS * manifest.train_tokens / source_epochs)
    if not (sync.partners and data_tokens):
        return manifest
    max_tokens = max(min(MAX_LENGTH_FACTOR * sync.total_tokens, data_tokens, MAX_TOTAL_TOKENS), sync.total_tokens)
    return manifest.model_copy(update={"sync": sync.model_copy(update={"max_tokens": max_tokens})})


@dataclass(frozen=True, slots=True, kw_only=True)
class RunLength:
    """At most one of the three lengths.

    Raises:
        UserError: several are given, or one is not a positive number.
    """

    epochs: float | None = None
    tokens: int | None = None
    days: float | None = None

    def __post_init__(self) -> None:
        if len(self._given) > 1:
            raise UserError(f"{' and '.join(self._given)} each set the length of the run; use only one of them")
        for option, value in self._given.items():
            if not 0 < value < math.inf:
                raise UserError(f"{option} {value:g} is not a length; use a number above 0")

    def __bool__(self) -> bool:
        return bool(self._given)

    @property
    def _given(self) -> dict[str, float]:
        options = {"--epochs": self.epochs, "--tokens": self.tokens, "--days": self.days}
        return {option: value for option, value in options.items() if value is not None}

    def check(self, draft: Manifest) -> None:
        """Raise UserError if this length does not fit the other settings. The size of the data need not be known."""
        if self and draft.sync.has_end:
            raise UserError(f"{next(iter(self._given))} and --set both set the length of the run; use only one of them")

    def apply_to(self, manifest: Manifest) -> Manifest:
        """A copy of the manifest with this length.

        Raises:
            UserError: see `check`, or the run would be too long.
        """
        self.check(manifest)
        if not self:
            return manifest
        tokens = self.tokens or (self.epochs or 0.0) * manifest.train_tokens
        total_s = max(self.days * DAY_S, 1.0) if self.days else 0.0
        epochs = self.epochs if self.epochs and manifest.has_local_data else 0.0
        if epochs > MAX_TOTAL_EPOCHS or tokens > MAX_TOTAL_TOKENS or total_s > MAX_TOTAL_S:
            raise UserError(f"{next(iter(self._given))} is too large; leave it out for a run without end")
        changes = {"total_tokens": math.ceil(tokens), "total_s": round(total_s), "total_epochs": float(epochs)}
        return manifest.model_copy(update={"sync": manifest.sync.model_copy(update=changes)})
