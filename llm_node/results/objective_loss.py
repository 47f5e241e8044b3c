"""The loss that a run has minimised. With DPO, that is a loss on pairs, whose reference is the model that the run began with."""

import math
from collections.abc import Mapping, Sequence

from torch import Tensor

from llm_node.results.evaluation import (
    USUAL_CHARS_PER_TOKEN,
    batch_losses,
    encode_sample,
    heldout_tokens,
    sample_documents,
    text_batches,
)
from llm_node.results.trained_model import TrainedModel
from model.data.reading.options import ReadOptions
from model.data.reading.report import ReadReport
from model.data.reading.sources import Source
from model.evaluate import LossSum
from node.computing.device_choice import Inference, InferenceDevice
from node.computing.pair_losses import pair_losses
from node.storage.home import blobs_of
from node.units import accuracy_text
from protocol.errors import DataError


def objective_batches(trained: TrainedModel) -> list[Tensor]:
    """The held-out batches on which the peers have measured the run's loss."""
    assert trained.run_folder
    return text_batches(trained, heldout_tokens(trained, blobs_of(trained.run_folder), as_pairs=True))


def objective_losses(trained: TrainedModel, batches: Sequence[Tensor], *, limit_s: float = math.inf) -> list[LossSum]:
    """Like `batch_losses`, but with DPO it is the loss of the pairs in these batches."""
    manifest = trained.manifest
    if not manifest.dpo_beta:
        return batch_losses(trained, batches, limit_s=limit_s)
    assert trained.run_folder
    inference = Inference(manifest, trained.model, InferenceDevice(trained.device), needs_fp32=True)
    return pair_losses(inference, blobs_of(trained.run_folder), batches, limit_s=limit_s)


def mean_loss(trained: TrainedModel, batches: Sequence[Tensor]) -> float:
    """The mean of `objective_losses` on all batches."""
    return LossSum.total(objective_losses(trained, batches)).mean


def pair_scores(
    trained: TrainedModel, sources: Sequence[Source], *, reading: ReadOptions, max_tokens: int
) -> dict[str, LossSum]:
    """The scores of a run with DPO on its held-out set, and on each source that has pairs; empty for other runs."""
    if not trained.manifest.dpo_beta:
        return {}
    scores: dict[str, LossSum] = {
        trained.manifest.evaluation_set: LossSum.total(objective_losses(trained, objective_batches(trained)))
    }
    for source in sources:
        report = ReadReport()
        num_chars = USUAL_CHARS_PER_TOKEN * max_tokens
        try:
            documents = sample_documents(trained, source, report, reading=reading, num_chars=num_chars, as_pairs=True)
            sample = encode_sample(trained, documents, report)
        except DataError:  # it has other data, whose loss is measured too
            continue
        batches = text_batches(trained, {source.name: sample.tokens}, longest_tokens=sample.longest_tokens)
        scores[source.name] = LossSum.total(objective_losses(trained, batches))
    return scores


def pair_entries(scores: Mapping[str, LossSum]) -> list[dict[str, object]]:
    """The scores for `--json`."""
    return [
        {"name": name, "pairs": score.num_tokens, "loss": score.mean, "accuracy": score.accuracy}
        for name, score in scores.items()
    ]


def pair_line(name: str, score: LossSum) -> str:
    """A score for people."""
    return f"DPO on {score.num_tokens:,} pairs ({name}): loss {score.mean:.3f}, {accuracy_text(score.accuracy)}"
