"""Decides whether an export may have the 16 bits of its base, which halves its size.

Rounding can erase a fine-tune, because that changes most weights by less than one step of bfloat16. So the rounded files are
measured before they take their place (export_check.py). Without a measurement, the export has float32.
"""

from dataclasses import replace
from pathlib import Path

from llm_node.results.exact_match import OUT_OF_TIME
from llm_node.results.export_folder import exported_identity
from llm_node.results.export_options import ExportOptions
from llm_node.results.final_answers import quick_score
from llm_node.results.trained_model import TrainedModel
from protocol.run.manifest import Dtype

_MAX_CHANGE = 0.002
"""Nats per token or pair: a tenth of the increase that gets a warning."""
_MAX_RELATIVE_CHANGE = 0.01
"""A loss near 0 could double without changing by _MAX_CHANGE."""
SAME_LOSS = 1e-4
"""Nats per token. Summing in another order changes a loss by less."""


class NeedsFloat32Error(Exception):
    """The message is a clause that gives the reason."""


def smaller_dtype(trained: TrainedModel, options: ExportOptions) -> Dtype | None:
    """The 16 bits of the base, if the user has left the choice to us. Only the full model for `transformers` has one."""
    pretrained = trained.manifest.initial_state.pretrained
    has_choice = options.may_round and options.format == "huggingface" and not options.adapter
    if has_choice and trained.manifest.is_fine_tuning and pretrained and pretrained.dtype != "float32":
        return pretrained.dtype
    return None


def check_may_round(trained: TrainedModel, folder: Path, options: ExportOptions) -> None:
    """Raise NeedsFloat32Error if no measurement could allow 16 bits."""
    if trained.manifest.has_local_data:  # nothing about this home's own held-out data may get into an export
        raise NeedsFloat32Error(
            "the run has trained on local data, and public text cannot show what 16 bits would lose"
        )
    if not options.force and exported_identity(folder) == f"{trained.manifest.run_id} huggingface float32":
        raise NeedsFloat32Error("it replaces an export in float32")


def check_same_loss(rounded: float, *, trained: float, name: str = "loss") -> None:
    """Raise NeedsFloat32Error if the losses differ. A lower one counts too, because that is also another model."""
    if not abs(rounded - trained) <= max(SAME_LOSS, min(_MAX_CHANGE, _MAX_RELATIVE_CHANGE * trained)):
        raise NeedsFloat32Error(f"16 bits change its {name} from {trained:.4f} to {rounded:.4f}")


def check_same_score(rounded: TrainedModel, *, trained: TrainedModel) -> None:
    """Raise NeedsFloat32Error if fewer held-out answers are correct. Both models get the export's prompts."""
    score = quick_score(rounded)
    if score.wrong:
        reference = quick_score(replace(rounded, model=trained.model))
        pairs = [*zip(score.predictions, reference.predictions, strict=False)]  # either may have run out of time
        if num_lost := max(0, sum(before.is_correct - after.is_correct for after, before in pairs)):
            raise NeedsFloat32Error(f"16 bits lower its score by {num_lost} of {len(pairs)} answers")
        score = reference
    if not score.predictions and OUT_OF_TIME in score.skipped:
        raise NeedsFloat32Error("this machine is too slow to compare the answers in 16 bits")
