"""Gradients on one device, with several threads or little memory."""

import functools
from pathlib import Path
from unittest import mock

import numpy as np
import pytest
import torch

from kernels import int8
from model.architectures.layers.loss import HeadLoss
from model.architectures.layers.precision import Precision
from model.architectures.lora import adapters_of, add_adapters, use_int8
from model.architectures.transformer import Transformer
from model.data.planning import Batch
from model.training.flat_parameters import FlatParameters
from model.training.gradients import Gradients
from model.training.initial_model import apply_recipe
from model.training.mixed_precision import MixedPrecision
from model.training.passes import Passes
from model.training.recipe import Recipe
from tests.model.data.packed import as_batch, conversations
from tests.model.shapes import random_tokens, small_config, small_model
from tests.node.learners.learners import backend_of, batches_of, learner_of, step
from tests.node.runs import tiny_run


def gradients_of(model: Transformer, **options: int) -> Gradients:
    return Gradients(Passes(model, mixed=MixedPrecision(model.device, Precision())), FlatParameters(model), **options)


@pytest.mark.usefixtures("six_threads")
def test_threads_that_compute_different_sequences_give_the_same_gradient(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path, inner__step_sequences=8)
    learner, sequences = learner_of(signed.manifest, store), batches_of(signed.manifest, store).next(8)
    together = float(learner.trainer.backend.model.loss(sequences).detach())
    assert backend_of(learner).gradients.compute(sequences) == pytest.approx(together, abs=1e-5)
    gradient = backend_of(learner).gradients.vector.clone()
    for must_pause in (False, True):
        parts = backend_of(learner).gradients.compute_in_parts(
            sequences, must_pause=functools.partial(bool, must_pause)
        )
        assert bool([*parts]) == must_pause
        torch.testing.assert_close(backend_of(learner).gradients.vector, gradient)


@pytest.mark.expects_warning("memory ran out")
def test_if_memory_runs_out_the_micro_batch_size_is_halved(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    signed, store = tiny_run(tmp_path, inner__step_sequences=4)
    plain = learner_of(signed.manifest, store)
    most, compute = 2, Transformer.summed_loss

    def summed_loss(model: Transformer, batch: Batch, loss: HeadLoss) -> torch.Tensor:
        if len(batch.ids) > most:
            raise RuntimeError("DefaultCPUAllocator: can't allocate memory: you tried to allocate 8000 bytes.")
        return compute(model, batch, loss)

    with mock.patch.object(Transformer, "summed_loss", summed_loss):
        small = learner_of(signed.manifest, store)
    for _ in range(2):
        expected = step(plain, batches_of(signed.manifest, store))
        assert step(small, batches_of(signed.manifest, store)).loss == pytest.approx(expected.loss, abs=1e-5)
    assert backend_of(small).gradients.micro_batch_size == 2
    assert [record.getMessage() for record in caplog.records] == [
        "memory ran out; for an hour, the micro-batch size is at most 2"
    ]
    most = 4
    step(small, batches_of(signed.manifest, store))
    assert backend_of(small).gradients.micro_batch_size == 2  # an hour after memory ran out
    backend_of(small).gradients._grows_at_s = 0.0
    step(small, batches_of(signed.manifest, store))
    assert backend_of(small).gradients.micro_batch_size == 4


def test_spare_activations_are_given_up_before_the_micro_batch_size() -> None:
    model = small_model()
    gradients = gradients_of(model, micro_batch_size=2, spare_tokens=100)
    tokens = random_tokens(1, 9)
    loss = model.loss(tokens)
    errors = [torch.OutOfMemoryError("out of memory"), mock.DEFAULT]
    with mock.patch.object(model, "forward_planned", wraps=model.forward_planned, side_effect=errors):
        assert gradients.compute(tokens) == pytest.approx(loss.item())
    assert gradients.micro_batch_size == 2


@pytest.mark.parametrize("is_prepared", [True, False])
def test_prepared_frozen_weights_are_not_quantized_in_each_step(is_prepared: bool) -> None:
    model = small_model()
    add_adapters(model, 2)
    recipe = Recipe(precision=Precision(int8=True))
    assert recipe.prepares_int8
    if is_prepared:
        apply_recipe(model, recipe)
    else:
        use_int8(model)
    gradients = gradients_of(model, micro_batch_size=1)
    with mock.patch.object(int8, "quantize", wraps=int8.quantize) as quantize:
        gradients.compute(random_tokens(1, 9))
    quantized = {call.args[0].data_ptr() for call in quantize.call_args_list}
    assert quantized, "the inputs are always quantized"
    assert {layer.weight.data_ptr() in quantized for layer in adapters_of(model).values()} == {not is_prepared}


@pytest.mark.usefixtures("six_threads")
def test_all_threads_compute_a_small_batch_as_one_tree_with_the_same_gradient() -> None:
    prompt = ~np.arange(32, dtype="<i2")
    batch = as_batch([np.concatenate([prompt, chat]) for chat in conversations(*[9] * 6)], 48)
    assert len(batch) == 6
    model = small_model(small_config(context=48))
    sizes: list[int] = []
    model.layers[0].register_forward_pre_hook(lambda _, inputs: sizes.append(inputs[0][..., 0].numel()))
    gradients = gradients_of(model, micro_batch_size=6)
    loss = gradients.compute(batch)
    assert sizes == [32 + 6 * 8]  # an answer's last token predicts nothing
    together = gradients.vector.clone()
    singly = gradients_of(model, micro_batch_size=1)
    assert singly.compute(batch) == pytest.approx(loss, abs=1e-5)
    assert len(sizes) == 1 + 6
    torch.testing.assert_close(singly.vector, together)
