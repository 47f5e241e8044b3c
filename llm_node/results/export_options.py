"""The user's choices for an export."""

from dataclasses import dataclass
from typing import Literal

from protocol.errors import UserError
from protocol.run.manifest import Dtype


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportOptions:
    """What `llm-node export` writes. By default, this is the full model for `transformers`.

    Attributes:
        dtype: fine-tuning changes most weights by less than one step of bfloat16, so the default is float32.
        may_round: let `export_and_check` take the base's 16 bits instead, if they lose nothing (rounding_check.py).
        adapter: write only the trained adapters, for `peft`.
        base: the pretrained model's name on the Hub or its folder; empty for the one that the run knows.
        revision: the commit of `base` on the Hub, if the user has named one.
        force: replace another model in the folder.

    Raises:
        UserError: the options contradict each other.
    """

    format: Literal["huggingface", "gguf"] = "huggingface"
    dtype: Dtype = "float32"
    may_round: bool = False
    quantize: Literal["q8_0", "q4_0"] | None = None
    adapter: bool = False
    base: str = ""
    revision: str = ""
    force: bool = False

    def __post_init__(self) -> None:
        if self.quantize and self.format != "gguf":
            raise UserError("--quantize is only for GGUF files; add --format gguf")
        if self.quantize and self.dtype != "float32":
            raise UserError("--quantize and --dtype both set the precision; leave out one of them")
        if self.adapter and self.format == "gguf":
            raise UserError("a GGUF file has the full model with the adapters merged in; leave out --adapter")
