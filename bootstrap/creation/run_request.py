"""What the organiser asks for when a run is created. new_run.py makes the run from it."""

from dataclasses import dataclass, field
from typing import Any, Literal

from bootstrap.creation.run_length import RunLength
from model.data.reading.options import DEFAULT_READING, ReadOptions
from protocol.identity import PeerId


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRequest:
    """The organiser's choices. Everything else has a default, which the manifest file shows and explains.

    Attributes:
        model: a preset, the folder of a pretrained model or of adapters, or a model's name or address on the Hugging Face Hub.
        from_scratch: whether to take only shape and tokenizer of a pretrained model, and start from random weights.
        base_bits: of the frozen weights of a run with adapters, 4 or 16; None chooses by the model's size.
        data: `local` alone, or sources with their weights (model/data/reading/sources.py).
        own_data: with `local`, the path of the organiser's private data. Only its size affects the run.
        heldout: the source of the held-out set, or the name of a split of `data`.
        reading: the columns and the filter for `data` and `heldout`.
        train_on: see `DataSpec`.
        heldout_tokens: the size of the public held-out set; 0 chooses it from the size of the data.
        memorize: whether to hold nothing out, however large the data is (memorizing.py).
        keep_skills: whether each step also rehearses what the initial model could do (rehearsal_set.py).
        overrides: manifest settings by dotted name (`inner.lr`), as given with `--set`.
        max_chars: use at most this many characters of each source; 0 means all.
        is_open: whether a bare address is enough to join.
        length: without one, fine-tuning takes `default_epochs`, and other runs have no end.
        must_end: whether other runs take `default_epochs` too.
        config: see `RunOrigin`. It does not affect the run.
    """

    name: str
    organiser: PeerId
    model: str
    from_scratch: bool = False
    base_bits: int | None = None
    data: list[str]
    own_data: str | None = None
    heldout: str | None = None
    reading: ReadOptions = DEFAULT_READING
    train_on: Literal["answers", "all"] = "answers"
    heldout_tokens: int = 0
    memorize: bool = False
    keep_skills: bool = False
    seed: int = 0
    max_chars: int = 0
    is_open: bool = False
    length: RunLength = field(default_factory=RunLength)
    must_end: bool = False
    overrides: dict[str, Any] | None = None
    config: dict[str, Any] | None = None

    @property
    def has_dpo(self) -> bool:
        """Whether the run trains pairs."""
        return bool((self.overrides or {}).get("inner.dpo_beta"))

    @property
    def has_length(self) -> bool:
        """Whether the organiser has given a length."""
        return bool(self.length) or any(name.startswith("sync.total_") for name in self.overrides or {})
