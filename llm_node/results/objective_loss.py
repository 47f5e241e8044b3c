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
from llm_node.results.score_notes import ScoredData, data_name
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


def chosen_losses(first: TrainedModel, second: TrainedModel, *, limit_s: float) -> tuple[float, float]:
    """The usual losses of two models of a run with DPO, on the chosen answers that `first` measures in `limit_s`."""
    assert second.run_folder
    batches = text_batches(second, heldout_tokens(second, blobs_of(second.run_folder)))
    losses = batch_losses(first, batches, limit_s=limit_s)
    return LossSum.total(losses).mean, LossSum.total(batch_losses(second, batches[: len(losses)])).mean


def pair_scores(
    trained: TrainedModel, sources: Sequence[Source], *, reading: ReadOptions, max_tokens: int
) -> dict[ScoredData, LossSum]:
    """The scores of a run with DPO on its held-out set, and on each source that has pairs; empty for other runs."""
    if not trained.manifest.dpo_beta:
        return {}
    scores: dict[ScoredData, LossSum] = {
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
        scores[source] = LossSum.total(objective_losses(trained, batches))
    return scores


def pair_entries(scores: Mapping[ScoredData, LossSum]) -> list[dict[str, object]]:
    """The scores for `--json`."""
    return [
        {"name": data_name(data), "pairs": score.num_tokens, "loss": score.mean, "accuracy": score.accuracy}
        for data, score in scores.items()
    ]


def pair_line(data: ScoredData, score: LossSum) -> str:
    """A score for people."""
    return (
        f"DPO on {score.num_tokens:,} pairs ({data_name(data)}): loss {score.mean:.3f}, {accuracy_text(score.accuracy)}"
    )
