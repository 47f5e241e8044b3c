"""Chooses the model of a run that has not ended, by the rule that would end it now (docs/contributors/choice.md).

A run that overfits or diverges has better weights than its newest ones: the peer's best ones, and the approved checkpoint
with the lowest loss. Their stored losses may be of different texts, and a checkpoint has none. So all are measured here.
"""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

from bootstrap.checkpoints.model_check import checked_loss
from llm_node.results.assemble import TrainedWeights, load_weights, own_weights, peer_folders
from model.data.shards import decode_tokens
from model.formats.checkpoint import load_newest
from model.training.initial_model import mapped_model
from node.checkpoints.approved import best, read_approved
from node.computing.device_choice import Inference, InferenceDevice
from node.storage.home import blobs_of
from node.storage.layout import RunFile
from node.swarm.control_file import ControlFile
from protocol.errors import UserError
from protocol.identity import BlobId
from protocol.run.choice import choose
from protocol.run.manifest import Manifest
from protocol.run.rollbacks import is_undone
from protocol.run.run_facts import RunFacts


def best_weights(manifest: Manifest, folder: Path, *, device: str) -> TrainedWeights:
    """The newest weights of a language model, unless earlier ones in this home have a clearly lower held-out loss.

    Raises like `load_weights`.
    """
    newest = load_weights(manifest, folder, round=None)
    if newest.candidate.is_finished or manifest.has_local_data:  # only the sites' losses could rank those
        return newest
    try:
        return _choose(manifest, folder, newest, device=device)
    except UserError as error:  # a damaged file must not withhold the model
        note = f"These weights were not compared with earlier ones: {error}."
        return newest._replace(choice_notes=[*newest.choice_notes, note])


def _choose(manifest: Manifest, folder: Path, newest: TrainedWeights, *, device: str) -> TrainedWeights:
    facts = RunFacts.of_stored(manifest, ControlFile(folder, manifest).read())
    if not (rivals := [*_earlier_weights(facts, folder, newest)]):
        return newest
    store = blobs_of(folder)
    tokens = decode_tokens(store.read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)

    def loss_of(trained: TrainedWeights) -> float:
        model = mapped_model(manifest, store, trained.weights).eval()
        return checked_loss(Inference(manifest, model, InferenceDevice(device), needs_fp32=True), store, tokens)

    last = replace(newest.candidate, loss=loss_of(newest), is_finished=True)
    earlier = {replace(rival.candidate, loss=loss_of(rival)): rival for rival in rivals}
    policy = facts.policy(final_round=max(newest.round, 1), num_tokens=int((tokens >= 0).sum()))
    choice = choose([last, *earlier], policy)
    if choice.winner == last:
        return newest
    note = f"The newest model, of round {newest.round}, was not used, because {choice.reasons[last]}."
    if not newest.candidate.root:
        note += " `llm-node export FOLDER --last` writes it."
    return earlier[choice.winner]._replace(choice_notes=[note], has_diverged=newest.has_diverged)


def _earlier_weights(facts: RunFacts, folder: Path, newest: TrainedWeights) -> Iterator[TrainedWeights]:
    manifest = facts.manifest
    for run in peer_folders(folder):
        if (saved := load_newest(run / RunFile.BEST_WEIGHTS)) is not None:
            own = own_weights(facts, blobs_of(folder), saved, notes=[])
            if not is_undone(own.candidate, by=newest.candidate):
                yield own
    if newest.candidate.root:  # the bootstrap node has compared these weights with its other checkpoints
        return
    if (lowest := best([kept for kept in read_approved(folder) if kept.is_in(blobs_of(folder))])) is not None:
        yield load_weights(manifest, folder, round=lowest.approved.round)
