"""The step with DPO: its loss and gradient, its reference, and what it computes only once."""

import math
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from model.data.pairs import as_conversations
from model.training import dpo
from model.training.device_backend import DeviceBackend
from tests.model.architectures.wrapped.families import trials_in_this_process
from tests.model.training.pairs import batch_of, chat_model, dpo_run, ours_and_trl, polite_pairs, with_adapters
from tests.node.runs import Run

pytestmark = pytest.mark.slow

PAIRS = polite_pairs(9)


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Run:
    folder = tmp_path_factory.mktemp("dpo")
    return dpo_run(folder, chat_model(folder / "model"))


@pytest.mark.parametrize(
    ("family", "is_continued", "recipe"),
    [("qwen2", False, {}), ("qwen2", True, {"micro_batch_size": 1}), ("rwkv", False, {})],
)
def test_loss_accuracy_and_gradient_are_those_of_trl(
    tmp_path: Path, family: str, is_continued: bool, recipe: dict[str, Any]
) -> None:
    model = chat_model(tmp_path / "model", family)
    torch.manual_seed(0)
    theirs = with_adapters(model, 4)
    if is_continued:  # the reference then has these adapters
        for weight in filter(lambda weight: weight.requires_grad, theirs.parameters()):
            weight.data.normal_(std=0.1)
        theirs.save_pretrained(model := tmp_path / "adapters")
    with trials_in_this_process():
        ours, expected = ours_and_trl(dpo_run(tmp_path, model), theirs, PAIRS, std=0.1, **recipe)
    assert abs(expected.loss - math.log(2)) > 0.005
    assert ours.loss == pytest.approx(expected.loss, abs=1e-5)
    assert ours.accuracy == pytest.approx(expected.accuracy)
    assert (ours.gradient - expected.gradient).norm() < 1e-4 * expected.gradient.norm()


def test_the_reference_is_computed_once_for_each_pair_and_leaves_the_weights_alone(run: Run) -> None:
    backend = DeviceBackend(run[0].manifest, store=run[1])
    sequences = batch_of(run, PAIRS)
    assert [*backend.loss([sequences])] == pytest.approx([9 * math.log(2), 9, 4.5])
    theta = backend.flat.theta.normal_(std=0.1).clone()
    with mock.patch.object(dpo, "log_ratios", wraps=dpo.log_ratios) as computed:
        backend.gradients.compute(sequences[:2])
        losses = [backend.gradients.compute(order) for order in (sequences, sequences.flip(0))]
    assert sum(len(call.args[1]) for call in computed.call_args_list) == len(sequences)
    assert losses == pytest.approx([backend.loss([sequences]).mean] * 2, abs=1e-5)
    assert torch.equal(backend.flat.theta, theta)
    with mock.patch.object(dpo, "_MAX_KNOWN_PAIRS", 1):
        assert backend.gradients.compute(sequences) == pytest.approx(losses[0], abs=1e-5)


def test_the_prompt_of_a_pair_is_computed_once(run: Run) -> None:
    conversations = as_conversations(batch_of(run, [{"prompt": "x y " * 4, "chosen": "Yes", "rejected": "No"}]))
    batch = DeviceBackend(run[0].manifest, store=run[1]).model.plan(conversations)
    assert batch.positions is not None
    assert int((batch.positions == 10).sum()) == 1
