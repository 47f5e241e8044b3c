"""Writes an export, reads it back from the disk, and measures its loss. Commands report only on this model.
An export for transformers or peft is prompted as `transformers` reads it (loader_check.py).

The weights stay in the mapped export, so the model may be larger than RAM. Tensors that must be converted first, such as
quantized ones and experts, go to nameless files on the same disk.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import KW_ONLY, dataclass, field, replace
from pathlib import Path

import torch
from torch import Tensor

from llm_node.results.evaluation import evaluation_set
from llm_node.results.export import export_model, gguf_contents, peft_layers, whole_settings
from llm_node.results.export_folder import append_to_card, temporary_folder
from llm_node.results.export_options import ExportOptions
from llm_node.results.loader_check import as_loaded
from llm_node.results.objective_loss import chosen_losses, mean_loss, objective_batches, objective_losses
from llm_node.results.rounding_check import (
    SAME_LOSS,
    NeedsFloat32Error,
    check_may_round,
    check_same_loss,
    check_same_score,
    smaller_dtype,
)
from llm_node.results.trained_model import TrainedModel
from model.architectures.language_model import LanguageModel
from model.architectures.streaming import frozen_matrices, shallow_copy
from model.architectures.transformer import Transformer
from model.architectures.wrapped.wrapped_model import PREFIX, WrappedModel
from model.evaluate import LossSum
from model.formats.merged_weights import LazyTensor, OnProgress, write_safetensors
from model.formats.modelfile import GGUF_FILE
from model.formats.peft_adapters import AdapterFolder
from model.formats.weights import Float16OverflowError, decode_tensors
from model.formats.wrapped_export import read_weights
from model.hardware.kept_weights import KEPT_WEIGHTS
from model.hardware.mapped_memory import map_file
from model.training.initial_model import assign_frozen
from node.computing.device_choice import keeping_weights_on_gpu
from node.units import accuracy_text
from protocol.errors import UserError, is_out_of_memory, one_line
from protocol.helpers.routine_lines import Routine
from protocol.helpers.safe_text import printable

MAX_LOSS_INCREASE = 0.02
"""Nats per token. An export that loses more is clearly worse than the trained weights."""
MEASURING_S = 120.0
"""No further batch begins after this time. On a CPU, a large model would need hours for the whole held-out set."""
MEASURING_ERRORS = KeyboardInterrupt, UserError, OSError, MemoryError, RuntimeError
"""These end only the measuring. The export is kept."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExportCheck:
    """The model in an export, and its loss beside that of the trained weights, in nats per token or DPO pair.

    Attributes:
        batches: the held-out batches on which both losses were measured.
        limit_note: says how many tokens those have; empty if they are the whole held-out set.
        pairs: with DPO, the export's score on those batches.
        is_float32: whether the export has the trained weights without rounding.
    """

    exported: TrainedModel
    trained: TrainedModel
    loss: float
    trained_loss: float
    batches: Sequence[Tensor]
    limit_note: str
    is_float32: bool
    pairs: LossSum | None = None

    @property
    def answering(self) -> TrainedModel:
        """The exported model, in the form that generates fastest.

        Merged weights must be computed in fp32. If the losses show that they equal the base with its adapters, those
        take their place. They have at most half the bytes, and may be computed in 16 bits, as in `llm-node chat`.
        """
        is_same = self.is_float32 and abs(self.loss - self.trained_loss) <= SAME_LOSS
        if is_same and self.trained.manifest.inner.lora_rank:
            return replace(self.exported, model=self.trained.model)
        return self.exported

    @property
    def loss_line(self) -> str:
        """The export's loss, for the terminal and the model card."""
        return f"{evaluation_set(self.exported).capitalize()} loss of the export: {self.loss:.3f}{self.limit_note}"

    @property
    def accuracy_lines(self) -> list[str]:
        """With DPO, a sentence about the export's accuracy."""
        if self.pairs is None:
            return []
        return [
            f"DPO: {accuracy_text(self.pairs.accuracy)} on {self.pairs.num_tokens:,} {evaluation_set(self.exported)} pairs; "
            "the initial model has 50 %."
        ]

    @property
    def is_worse(self) -> bool:
        """Whether the export has lost a part of the training."""
        return math.isfinite(self.trained_loss) and not self.loss <= self.trained_loss + MAX_LOSS_INCREASE


@keeping_weights_on_gpu()
def export_and_check(
    trained: TrainedModel,
    folder: Path,
    options: ExportOptions,
    *,
    say: Callable[[str], None],
    progress_bar: Callable[[], AbstractContextManager[OnProgress | None]] = nullcontext,
    peer_loss: float | None = None,
) -> tuple[list[str], ExportCheck | None]:
    """Write and measure an export. With `options.may_round`, it has 16 bits if they change neither loss nor score.

    Args:
        say: is called with lines for the user, including warnings.
        peer_loss: the last held-out loss that the peer of this command has measured. If the export has the same loss, the
            trained weights are not measured again.

    Returns:
        The names of the files, and the measurement; None if that has failed or the user has skipped it.

    Raises:
        UserError: see `export_model`.
    """
    export = _Export(trained, folder, say=say, progress_bar=progress_bar, peer_loss=peer_loss)
    if dtype := smaller_dtype(trained, options):
        try:
            names, check = export.write_if_unchanged(replace(options, dtype=dtype))
        except NeedsFloat32Error as reason:
            KEPT_WEIGHTS.release(keep=frozen_matrices(trained.model))  # a kept weight holds its deleted file's space
            say(f"The export gets float32, because {printable(str(reason))}.")
        else:
            say(f"The export has {dtype} like its base, because that keeps its loss and score.")
            return names, export.report(check, dtype)
    names = export.write(options)
    return names, export.report(export.try_to_measure(options), options.quantize or options.dtype)


@dataclass
class _Export:
    """The steps of `export_and_check`. The warnings are those of the files that were written last."""

    trained: TrainedModel
    folder: Path
    _: KW_ONLY
    say: Callable[[str], None]
    progress_bar: Callable[[], AbstractContextManager[OnProgress | None]]
    peer_loss: float | None
    _warnings: list[str] = field(default_factory=list)
    _is_skipped: bool = False

    def write(self, options: ExportOptions, inspect: Callable[[Path], None] = lambda _: None) -> list[str]:
        self._warnings = []
        with ExitStack() as bar:

            def without_bar(new: Path) -> None:
                bar.close()
                inspect(new)

            on_progress = bar.enter_context(self.progress_bar())
            return export_model(
                self.trained,
                self.folder,
                options,
                warn=self._warnings.append,
                on_progress=on_progress,
                inspect=without_bar,
            )

    def write_if_unchanged(self, options: ExportOptions) -> tuple[list[str], ExportCheck]:
        """Raises NeedsFloat32Error, and leaves the folder as it was, unless the rounded model equals the trained one."""
        checks = []

        def inspect(new: Path) -> None:
            try:
                checks.append(self._measure(new, options, scratch=new.parent))
                self._check_unchanged(checks[0])
            except MEASURING_ERRORS as error:
                self._is_skipped = isinstance(error, KeyboardInterrupt)
                raise NeedsFloat32Error(f"16 bits were not measured: {failure_reason(error)}") from None

        check_may_round(self.trained, self.folder, options)
        try:
            return self.write(options, inspect), checks[0]
        except Float16OverflowError:
            raise NeedsFloat32Error("it has values that are too large for float16") from None

    def _check_unchanged(self, check: ExportCheck) -> None:
        if not check.limit_note:
            self.peer_loss = check.trained_loss  # an export in float32 is compared with the same loss
        check_same_loss(check.loss, trained=check.trained_loss)
        if check.pairs and check.pairs.accuracy < LossSum.total(objective_losses(self.trained, check.batches)).accuracy:
            raise NeedsFloat32Error("16 bits lower its accuracy on the pairs")
        if check.pairs:  # the DPO loss does not change if both answers of a pair become less likely
            rounded, trained = chosen_losses(check.exported, self.trained, limit_s=MEASURING_S)
            check_same_loss(rounded, trained=trained, name="loss on the chosen answers")
        check_same_score(check.exported, trained=self.trained)

    def try_to_measure(self, options: ExportOptions) -> ExportCheck | None:
        reason = failure_reason(KeyboardInterrupt())
        try:
            if not self._is_skipped:
                return self._measure(self.folder, options, scratch=self.folder)
        except MEASURING_ERRORS as error:
            reason = failure_reason(error)
        precision = options.quantize or options.dtype
        risk = f" Rounding to {precision} may have erased a part of the training." * (precision != "float32")
        self._warnings.append(f"The export is complete, but it was not measured: {reason}.{risk}")
        return None

    def _measure(self, written: Path, options: ExportOptions, *, scratch: Path) -> ExportCheck:
        trained = self.trained
        self.say(Routine("Measuring the written model; Ctrl-C skips this"))
        prompted, differences = (trained, []) if options.format == "gguf" else as_loaded(trained, written)
        self._warnings += differences
        exported = read_export(prompted, written, options, scratch=scratch)
        is_float32 = (options.quantize or options.dtype) == "float32"
        check = _compare(trained, exported, is_float32=is_float32, peer_loss=self.peer_loss)
        if evaluation_set(trained) == trained.manifest.evaluation_set:  # a loss on local data is private
            append_to_card(written, _card_section(check, differences))
        return check

    def report(self, check: ExportCheck | None, precision: str) -> ExportCheck | None:
        """Say the warnings, and return `check`."""
        if check and check.is_worse:
            self._warnings.append(_worse_warning(check, precision))
        for warning in self._warnings:
            self.say(f"warning: {printable(warning)}")
        return check


def failure_reason(error: BaseException) -> str:
    """The cause and remedy for one of MEASURING_ERRORS."""
    if isinstance(error, UserError):
        return str(error)
    if isinstance(error, OSError):
        return f"{error.strerror}; free some disk space"
    if is_out_of_memory(error):
        return "memory ran out; close other programs"
    return one_line(error) if isinstance(error, Exception) else "you pressed Ctrl-C"


def _compare(
    trained: TrainedModel, exported: TrainedModel, *, is_float32: bool, peer_loss: float | None
) -> ExportCheck:
    batches = objective_batches(trained)
    losses = objective_losses(exported, batches, limit_s=MEASURING_S)
    total = LossSum.total(losses)
    is_complete = len(losses) == len(batches)
    if is_complete and peer_loss is not None and abs(total.mean - peer_loss) <= SAME_LOSS:
        trained_loss = peer_loss
    else:  # the peer may have measured other weights, or in another precision
        trained_loss = mean_loss(trained, batches[: len(losses)])
    return ExportCheck(
        exported=exported,
        trained=trained,
        loss=total.mean,
        trained_loss=trained_loss,
        batches=batches[: len(losses)],
        limit_note="" if is_complete else f" (on the first {total.num_tokens:,} {trained.manifest.loss_unit}s)",
        pairs=total if trained.manifest.dpo_beta else None,
        is_float32=is_float32,
    )


def _card_section(check: ExportCheck, warnings: Sequence[str]) -> str:
    measured = (
        f"\n## Evaluation\n\n{check.loss_line}. That of the trained weights was {check.trained_loss:.3f}. Both are in nats "
        f"per {check.trained.manifest.loss_unit}, and were computed in float32.\n"
    )
    measured += "".join(f"\n{line}\n" for line in check.accuracy_lines)
    return measured + "".join(f"\n**Warning:** {warning}\n" for warning in warnings)


def _worse_warning(check: ExportCheck, precision: str) -> str:
    better = "--quantize q8_0" if precision == "q4_0" else "--dtype float32"
    remedy = f"Export it with {better} instead, and add --force to replace this one"
    if precision == "float32":
        remedy = "Rounding cannot explain that; check the disk, and export it again"
    return (
        f"The export is worse than the trained weights: its loss is {check.loss:.3f} in {precision}, and theirs is "
        f"{check.trained_loss:.3f}. {remedy}."
    )


def read_export(
    trained: TrainedModel, folder: Path, options: ExportOptions, *, scratch: Path | None = None
) -> TrainedModel:
    """The model with the weights that `export_model` has written with these arguments. Adapters get the run's frozen weights.

    Args:
        scratch: the folder for converted tensors, if it is not `folder`.

    Raises:
        UserError: a file is damaged.
        OSError: the disk has no room for the converted tensors.
    """
    if options.adapter:
        exported = replace(trained, model=shallow_copy(trained.model))
        AdapterFolder.read(folder).load_into(peft_layers(exported))
        return exported
    model = _empty_model(trained)
    if options.format == "gguf":
        from model.formats.gguf_export import read_gguf  # other formats do not need the package gguf

        settings, weights = gguf_contents(trained)
        found = read_gguf(
            folder / GGUF_FILE, settings=settings, weights=weights, precision=options.quantize or options.dtype
        )
        prefix = PREFIX if isinstance(model, WrappedModel) else ""
        assign_frozen(model, _memory_map({prefix + name: tensor for name, tensor in found.items()}, scratch or folder))
    elif isinstance(model, WrappedModel):
        for tensors in read_weights(folder, model, settings=whole_settings(trained, model)):
            assign_frozen(model, _memory_map(tensors, scratch or folder))
    else:
        assign_frozen(model, decode_tensors(map_file(folder / "model.safetensors")))
    return replace(trained, model=model.eval())


def _empty_model(trained: TrainedModel) -> LanguageModel:
    """An empty model without adapters. `export_model` has checked that config.json describes the same model."""
    if spec := trained.manifest.transformers:
        return WrappedModel(spec)
    with torch.device("meta"):
        return Transformer(trained.manifest.decoder)


def _memory_map(tensors: Mapping[str, Tensor | LazyTensor], folder: Path) -> dict[str, Tensor]:
    """Write the lazy tensors to a file in `folder`, which has no name afterwards."""
    with temporary_folder(folder) as temporary:
        path = Path(temporary, "converted")
        lazy = {name: tensor for name, tensor in tensors.items() if isinstance(tensor, LazyTensor)}
        write_safetensors(path, lazy, is_temporary=True)
        ready = {name: tensor for name, tensor in tensors.items() if isinstance(tensor, Tensor)}
        return decode_tensors(map_file(path)) | ready
