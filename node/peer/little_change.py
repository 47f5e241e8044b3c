"""Judges whether a finished run has taught its language model anything."""

from node.units import loss_text
from protocol.run.loss_scale import MEMORIZED_LOSS, loss_tolerance
from protocol.run.manifest import Manifest
from protocol.run.records import EarlierWeights

FEW_STEPS = 20
"""A few steps can lower the loss a lot without changing the model's answers."""
MIN_LOSS_DECREASE = 0.02
"""The held-out loss must fall by this fraction of its initial value, or the user gets a warning."""
MEMORIZE_REMEDY = "If the model must learn every example, as in a list of facts, train again with --memorize"
LAST_WEIGHTS_HINT = "This machine also keeps its last weights; `llm-node export FOLDER --last` writes them"


def earlier_model_text(
    manifest: Manifest, origin: EarlierWeights, *, loss: float, last_loss: float | None, is_overfit: bool
) -> str:
    """Why a peer goes back to its best weights, which have this loss. `last_loss` is None if it is not finite."""
    name = f"model of round {origin.round}" if origin.num_steps else "base model"
    risen = "is not finite" if last_loss is None else f"has risen from {loss_text(loss)} to {loss_text(last_loss)}"
    text = f"The held-out loss {risen}, so this peer goes back to the {name}"
    if not is_overfit:
        return text
    return f"The last model has overfitted. {text}" + f". {MEMORIZE_REMEDY}" * may_need_memorizing(manifest)


def worse_model_warning(manifest: Manifest) -> str:
    """The sentences for a run whose model is worse than the one that it began with."""
    lower = f"--set inner.lr={manifest.inner.lr / 3:.1g}"
    if manifest.memorizes:
        return f"The run has made the model worse; train again with {lower}."
    warning = (
        f"The run has made the model worse on held-out data; train again with more data, fewer --epochs, or {lower}."
    )
    return warning if manifest.dpo_beta else f"{warning} {MEMORIZE_REMEDY}."


def is_worse(*, before: float | None, after: float | None) -> bool:
    """Whether both losses are known, and training has raised the loss. That also counts if it is still very low."""
    return before is not None and after is not None and after > before + loss_tolerance(before)


def little_change_warning(manifest: Manifest, *, before: float | None, after: float | None, num_steps: int = 0) -> str:
    """A sentence with the remedy if the run has hardly improved the model; otherwise empty.

    Args:
        before, after: the held-out loss of the initial and of the final weights; None if it is unknown.
        num_steps: see `Ledger.num_steps`; 0 if it is unknown.
    """
    if is_worse(before=before, after=after):
        return worse_model_warning(manifest)
    warning = _warning(manifest, before=before, after=after, num_steps=num_steps)
    return f"{warning} {MEMORIZE_REMEDY}." if warning and may_need_memorizing(manifest) else warning


def may_need_memorizing(manifest: Manifest) -> bool:
    """Whether `--memorize` is a possible remedy if the held-out loss of this run does not fall."""
    return manifest.kind != "custom" and not (manifest.memorizes or manifest.dpo_beta)


def _warning(manifest: Manifest, *, before: float | None, after: float | None, num_steps: int) -> str:
    if after is not None and after <= MEMORIZED_LOSS:
        return ""
    longer = "more --days" if manifest.sync.total_s else "more --epochs or --tokens"
    if 0 < num_steps < FEW_STEPS:
        other = "more data" if manifest.inner.steps_grow else "a lower inner.step_sequences"
        return (
            f"The run took only {num_steps} step{'s' * (num_steps > 1)}, which is too few to learn much; "
            f"train again with {longer}, or with {other}."
        )
    if before is None or after is None:
        return ""
    if manifest.memorizes:
        # With --train-on all, the loss includes questions, which no model can predict.
        if manifest.data.train_on == "all":
            return ""
        return f"The model has not yet memorized all of its data; train again with {longer}."
    if after <= (1 - MIN_LOSS_DECREASE) * before:
        return ""
    return (
        f"The held-out loss has hardly changed, from {loss_text(before)} to {loss_text(after)}; train "
        f"again with {longer}, an inner.lr above {manifest.inner.lr:g}, or data that the model does not know yet."
    )
