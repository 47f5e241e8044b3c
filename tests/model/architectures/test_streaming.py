"""Layer streaming on a CPU changes no result. tests/gpu/test_streaming.py has the tests for GPUs."""

import itertools
import math
from pathlib import Path
from unittest import mock

import psutil
import pytest
import torch
from torch import Tensor

from model.architectures.layers import checkpointing
from model.architectures.layers.attention import Attention
from model.architectures.layers.feed_forward import FeedForward
from model.architectures.layers.matmul_formats import PreparedInt8
from model.architectures.layers.precision import Precision
from model.architectures.lora import quantizable_weights
from model.architectures.streaming import frozen_matrices
from model.training.recipe import Recipe
from tests.model.architectures.streamed import TOKENS, backend_of, gradient_of
from tests.model.architectures.wrapped.families import WRAPPED_FAMILIES, load, run_of, trials_in_this_process
from tests.node.pretrained import run_from

pytestmark = pytest.mark.slow


def are_in_files(tensors: set[Tensor], folder: Path) -> set[bool]:
    maps = [
        mapping.addr.split("-")
        for mapping in psutil.Process().memory_maps(grouped=False)
        if str(folder) in mapping.path
    ]
    return {any(int(start, 16) <= tensor.data_ptr() < int(end, 16) for start, end in maps) for tensor in tensors}


@pytest.mark.parametrize(("bits", "int8"), [(16, False), (16, True), (4, False)])
def test_streamed_weights_stay_in_their_files_and_give_the_same_gradient(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, bits: int, int8: bool
) -> None:
    """Streamed weights are not joined into one matmul, which would round differently. So here the resident ones are not either."""
    for module in (Attention, FeedForward):
        monkeypatch.setattr(module, "joined", ())
    monkeypatch.setattr(PreparedInt8, "can_join", lambda *_: False)
    run = run_from(tmp_path, inner__lora_rank=4, base_bits=bits)
    recipe = Recipe(precision=Precision(int8=int8))
    resident, streamed = (backend_of(run, recipe, num_streamed=number, recomputes=not number) for number in (0, 4))
    assert torch.equal(gradient_of(streamed), gradient_of(resident))
    assert are_in_files(frozen_matrices(streamed.model), tmp_path) == {True}
    linear = {*quantizable_weights(resident.model).values()}
    assert are_in_files(linear, tmp_path) == {int8}, "with int8, only the quantized copies are in RAM"
    assert are_in_files(frozen_matrices(resident.model) - linear, tmp_path) == {False}


@pytest.mark.parametrize("family", WRAPPED_FAMILIES)
def test_a_streamed_wrapped_model_has_the_same_gradient_and_the_loss_of_transformers(
    tmp_path: Path, family: str
) -> None:
    with trials_in_this_process():
        run = run_of(tmp_path, family, inner__lora_rank=4)
    resident, streamed = (
        backend_of(run, Recipe(), num_streamed=num_streamed, recomputes=not num_streamed)
        for num_streamed in (0, run[0].manifest.model.num_layers)
    )
    assert torch.equal(gradient_of(streamed), gradient_of(resident))
    experts = {parameter for name, parameter in streamed.model.named_parameters() if name.endswith("experts.down_proj")}
    assert are_in_files(frozen_matrices(streamed.model) | experts, tmp_path) == {True}
    streamed.flat.theta.zero_()
    logits = load(tmp_path / "model")(input_ids=TOKENS[:, :-1]).logits
    expected = torch.nn.functional.cross_entropy(logits.flatten(0, 1), TOKENS[:, 1:].flatten())
    assert streamed.loss([TOKENS]).mean == pytest.approx(expected.item(), abs=1e-4)


@pytest.mark.parametrize("num_streamed", [0, 4])
@pytest.mark.parametrize(("growth_per_layer", "num_trims"), [(0.0, 0), (0.4, 4), (2.0, 8)])
def test_freed_memory_is_given_back_when_the_heap_has_grown(
    tmp_path: Path, num_streamed: int, growth_per_layer: float, num_trims: int
) -> None:
    """Otherwise a gradient of 1.7B takes a gigabyte more. That needs wide layers, so only the benchmark `size` shows it.
    Here both passes of two micro-batches visit 16 layers."""
    backend = backend_of(
        run_from(tmp_path, inner__lora_rank=4), Recipe(), num_streamed=num_streamed, recomputes=not num_streamed
    )
    sizes = itertools.count(0.0, growth_per_layer * checkpointing.MAX_GROWTH_BYTES)
    trim = mock.Mock()
    with (
        mock.patch.multiple(checkpointing, trim_heap=trim, anonymous_bytes=sizes.__next__),
        mock.patch.object(checkpointing.HEAP_LIMIT, "_min_bytes", math.inf),
    ):
        gradient_of(backend)
    assert trim.call_count == num_trims


def test_only_the_layers_whose_real_tokens_do_not_fit_are_checkpointed(tmp_path: Path) -> None:
    run = run_from(tmp_path, inner__lora_rank=4)
    backend = backend_of(run, Recipe(spare_tokens=70), num_streamed=4)
    assert torch.equal(gradient_of(backend), gradient_of(backend_of(run, Recipe(), num_streamed=4)))
    hook = mock.Mock(return_value=None)
    for layer in backend.model.layers:
        layer.get_submodule("mlp").register_forward_pre_hook(hook)
    for num_tokens, num_recomputed in {32: 2, 20: 1, 16: 0}.items():
        hook.reset_mock()
        backend.gradients.compute(TOKENS[:1, : num_tokens + 1])
        assert hook.call_count == 4 + num_recomputed
