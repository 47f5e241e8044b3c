"""Training with --keep-skills: its loss and gradient, what it keeps, and who can take part."""

import random
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor
from torch.nn import functional as F

from model.data.overlap import without_mask
from model.data.rehearsal import NUM_LIKELIEST, PositionIndex, Rehearsal, as_sequences
from model.data.shards import Tokens
from model.formats.rehearsal_file import decode_rehearsal, encode_rehearsal, read_rehearsal
from model.training.device_backend import DeviceBackend
from model.training.keeping import REHEARSAL_WEIGHT, KeepingObjective
from model.training.recipe import Recipe
from node.learners.full_model_learner import FullModelLearner
from protocol.errors import UserError
from protocol.identity import BlobId
from tests.model.architectures.wrapped.families import load
from tests.model.training.keeping_runs import keeping_run
from tests.node.learners.cluster.clusters import learner_on
from tests.node.learners.learners import backend_of, batches_of, step
from tests.node.runs import Run, changed, write_conversations
from tests.node.virtual_swarm import VirtualSwarm

pytestmark = pytest.mark.slow

CPU = torch.device("cpu")


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    return keeping_run(tmp_path_factory.mktemp("keeping"))


def rehearsal_of(run: Run) -> Rehearsal:
    rehearsal = read_rehearsal(run[0].manifest, run[1])
    assert rehearsal is not None
    return rehearsal


def log_probabilities(model: Any, tokens: Tokens) -> Tensor:
    """The predictions [N, V] of a model of transformers at the trained positions."""
    logits: Tensor = model(torch.tensor(without_mask(tokens[None, :-1])).long(), use_cache=False).logits
    return logits[0, torch.tensor(tokens[1:] >= 0)].log_softmax(dim=1)


def with_rest(probabilities: Tensor) -> Tensor:
    return torch.cat([probabilities, 1 - probabilities.sum(dim=1, keepdim=True)], dim=1)


@pytest.mark.parametrize("family", ["qwen3", "gemma4_text", "lfm2"])
def test_predictions_loss_and_gradient_are_those_of_transformers(tmp_path: Path, family: str) -> None:
    """Gemma caps its logits, and LFM2 cannot keep the conversations of a row apart."""
    run = keeping_run(tmp_path, family)
    theirs, whole = load(tmp_path / "model"), rehearsal_of(run)
    with torch.no_grad():
        expected = torch.cat([log_probabilities(theirs, tokens) for tokens in whole.general]).exp()
    torch.testing.assert_close(whole.probabilities, expected.topk(NUM_LIKELIEST).values, atol=1e-5, rtol=1e-3)
    torch.testing.assert_close(whole.probabilities, expected.gather(1, whole.ids.long()), atol=1e-5, rtol=1e-3)

    own, rehearsed = whole.general[1], whole.general[0]
    size = int((rehearsed >= 0).sum())
    ids, probabilities = whole.ids[:size], whole.probabilities[:size].flip(1)  # so that the divergence is not zero
    single = Rehearsal(general=[rehearsed], earlier=[], ids=ids, probabilities=probabilities)
    ours = DeviceBackend(changed(run, data__rehearsal=run[1].put(encode_rehearsal(single)))[0].manifest, store=run[1])
    found = ours.gradients.compute(as_sequences([own], 81))

    targets = torch.tensor(own[own >= 0]).long()
    predicted = with_rest(log_probabilities(theirs, rehearsed).exp().gather(1, ids.long()))
    divergence = F.kl_div(predicted.log(), with_rest(probabilities), reduction="sum")
    loss = F.nll_loss(log_probabilities(theirs, own), targets) + REHEARSAL_WEIGHT * divergence / len(targets)
    loss.backward()  # type: ignore[no-untyped-call]
    assert divergence > 0.01
    assert found == pytest.approx(loss.item(), rel=1e-4)
    gradients = {name.removeprefix("network."): part for name, part in ours.flat.views(ours.gradients.vector).items()}
    for name, parameter in theirs.named_parameters():
        torch.testing.assert_close(gradients[name], parameter.grad, atol=1e-5, rtol=1e-3)


@torch.no_grad()
def drift(learner: FullModelLearner, run: Run, conversations: list[Tokens]) -> float:
    """The mean KL divergence from the initial model, over the whole vocabulary."""
    models: Any = DeviceBackend(run[0].manifest, store=run[1]).model, backend_of(learner).model
    divergences = []
    for tokens in conversations:
        ids = torch.tensor(without_mask(tokens[None, :-1])).long()
        before, after = (model.logits(ids)[0, torch.tensor(tokens[1:] >= 0)].log_softmax(dim=1) for model in models)
        divergences.append(float(F.kl_div(after, before, log_target=True, reduction="batchmean")))
    return float(np.mean(divergences))


@pytest.mark.parametrize("rank", [0, 8])
def test_the_task_is_learnt_and_other_answers_change_much_less(run: Run, rank: int) -> None:
    """The measured conversations are not rehearsed."""
    run = changed(run, inner__lora_rank=rank, inner__lr=0.01 if rank else 0.003)
    whole = rehearsal_of(run)
    size = PositionIndex(whole.general[:12]).num_positions
    most = replace(whole, general=whole.general[:12], ids=whole.ids[:size], probabilities=whole.probabilities[:size])
    losses, drifts = [], []
    for blob in (None, run[1].put(encode_rehearsal(most))):
        learner, batches = learner_on(None, changed(run, data__rehearsal=blob)), batches_of(run[0].manifest, run[1])
        before = learner.evaluate()
        assert {step(learner, batches).tokens for _ in range(24)} == {4 * 80}
        losses.append(before - learner.evaluate())
        drifts.append(drift(learner, run, [*whole.general[12:]]))
    assert losses[1] > 0.8 * losses[0] > 0
    assert drifts[1] < drifts[0] / 2


def test_each_conversation_is_rehearsed_in_turn_and_peers_have_different_orders(run: Run) -> None:
    rehearsal = rehearsal_of(run)
    index = PositionIndex(rehearsal.general)

    def positions(seed: int) -> list[int]:
        objective, batches = KeepingObjective(rehearsal, device=CPU), batches_of(run[0].manifest, run[1], seed=seed)
        labels = [index.labels(objective.begin_step(batches.next(1))) for _ in rehearsal.general]
        return [label for own in labels for label in own[own >= 0].tolist()]

    assert sorted(positions(1)) == [*range(index.num_positions)]
    assert positions(1) == positions(1) != positions(2)


def test_with_noise_no_sequence_decides_what_is_rehearsed_with_another(run: Run) -> None:
    """Two peers with the same sequences choose the same 20 conversations with a probability of 16 ** -20."""
    sequences = batches_of(run[0].manifest, run[1]).next(20)

    def losses(noise: float) -> list[float]:
        backend = DeviceBackend(run[0].manifest, store=run[1], recipe=Recipe(noise=noise))
        backend.flat.theta.mul_(2.0)
        return [backend.gradients.compute(sequence[None]) for sequence in sequences]

    assert losses(0.0) == losses(0.0)
    assert losses(1.0) != losses(1.0)


@pytest.mark.parametrize("is_local", [False, True])
def test_a_friend_downloads_the_conversations_and_the_final_model_keeps_the_answers(
    run: Run, tmp_path: Path, is_local: bool
) -> None:
    batches = batches_of(run[0].manifest, run[1])
    options = {}
    if is_local:
        run = changed(run, data__kind="local", data__index=None, data__train_tokens=0)
        options = {"local_data": write_conversations(tmp_path / "own.jsonl")}
    swarm = VirtualSwarm(changed(run, sync__total_rounds=8), tmp_path)
    swarm.store("friend").path(BlobId(str(run[0].manifest.data.rehearsal))).unlink()
    swarm.train("first", "friend", **options)
    assert torch.equal(swarm.weights("first"), swarm.weights("friend"))
    kept, plain = learner_on(None, run), learner_on(None, changed(run, data__rehearsal=None))
    kept.flat.theta.copy_(swarm.weights("friend"))
    for sequences in torch.split(batches.next(4 * len(swarm.events("friend", "step"))), 4):
        list(plain.train(sequences))
    assert kept.evaluate() < plain.evaluate() + 0.5
    conversations = [*rehearsal_of(run).general]
    assert drift(kept, run, conversations) < drift(plain, run, conversations) / 2


def test_conversations_that_do_not_fit_the_model_are_refused(run: Run) -> None:
    good = rehearsal_of(run)
    first, *others = good.general
    wrong = [
        replace(good, general=[], earlier=good.general),
        replace(good, general=others),
        replace(good, general=[np.concatenate([first[:1].repeat(81), first]), *others]),
        replace(good, general=[np.concatenate([[~320], first]), *others]),
        replace(good, general=[np.concatenate([first, [~1]]), *others]),
        replace(good, ids=good.ids + 320),
        replace(good, ids=good.ids.long()),
        replace(good, probabilities=-good.probabilities),
        replace(good, probabilities=torch.full_like(good.probabilities, 0.5)),
        replace(good, probabilities=good.probabilities * torch.nan),
    ]
    for data in (*map(encode_rehearsal, wrong), random.Random(0).randbytes(100)):
        with pytest.raises(UserError, match="tell its organiser"):
            decode_rehearsal(data, run[0].manifest)
