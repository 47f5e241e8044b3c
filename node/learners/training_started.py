"""The event that tells the owner how a language model or a stage is trained."""

from model.training.recipe import Recipe
from node.events.rounds import TrainingStarted
from protocol.run.manifest import InnerSpec


def training_started(inner: InnerSpec, *, recipe: Recipe, devices: str, round: int) -> TrainingStarted:
    """The event for a learner that begins in `round`."""
    return TrainingStarted(
        round=round,
        device=devices,
        precision=str(recipe.precision),
        optimizer=inner.optimizer,
        micro_batch_size=recipe.micro_batch_size,
        savings=recipe.savings.names(has_adapters=inner.lora_rank > 0),
        compiles=recipe.compiles_layers,
    )
