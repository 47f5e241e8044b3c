"""The events that tell the owner how a language model or a stage is trained."""

from model.hardware.devices import best_device
from model.training.memory_estimate import MemoryEstimate
from model.training.recipe import Recipe
from node.events import EventLog
from node.units import gibibytes, size
from protocol.run.manifest import InnerSpec


def report_training(events: EventLog, inner: InnerSpec, *, recipe: Recipe, devices: str, round: int) -> None:
    """Report the settings of a learner that begins in `round`."""
    optimizations = recipe.optimizations.names()
    compiles = recipe.uses_triton or recipe.compiles_layers
    fast_paths = ["compiling"] * compiles + ["CUDA graphs"] * recipe.replays
    text = (
        f"Training from round {round} on {devices} in {recipe.precision}; optimizer: {inner.optimizer}; "
        f"micro-batch size: {recipe.micro_batch_size}"
        + (f"; with {', '.join(optimizations)}" if optimizations else "")
        + (f"; with {' and '.join(fast_paths)}" if fast_paths else "")
    )
    events.info(
        "training",
        text,
        round=round,
        device=devices,
        has_gpu=best_device() != "cpu",
        precision=str(recipe.precision),
        optimizer=inner.optimizer,
        lr=inner.lr,
        micro_batch_size=recipe.micro_batch_size,
        optimizations=optimizations,
        compiles=compiles,
        graphs=recipe.replays,
    )


def report_streaming(events: EventLog, estimate: MemoryEstimate, recipe: Recipe) -> None:
    """Say what layer streaming costs."""
    num_streamed = recipe.optimizations.num_streamed_layers
    streamed_bytes = round(estimate.formulas(recipe.optimizations).streamed_bytes())
    num_tokens = (recipe.micro_batch_size or 1) * estimate.manifest.inner.sequence_tokens
    events.info(
        "streaming",
        f"Streaming {num_streamed} of {estimate.manifest.model.num_layers} layers saves {gibibytes(streamed_bytes)}. A "
        f"micro-batch of up to {num_tokens:,} tokens reads {size(2 * streamed_bytes)} while it computes: from free "
        "RAM if there is some, and else from the disk",
        num_layers=num_streamed,
        streamed_bytes=streamed_bytes,
    )
