"""The inner optimizers.

AdamW and Muon give the same results as the versions in torch, also where Muon computes in fp32 because bfloat16 is slow.
"""

import math
import subprocess
import sys

import pytest
import torch

from model.architectures.presets import PRESETS
from model.architectures.transformer import Transformer
from model.training import moments, optimizer_table
from model.training.muon import is_small_batch, orthogonalize
from model.training.optimizer import InnerOptimizer, build_optimizer, set_learning_rate, state_bytes
from model.training.optimizer_table import ADAMW, BETAS, MUON
from protocol.run.step_rule import LEARNT_LOSS, StepSettings
from tests.model.shapes import small_model

SHAPES = ((24, 40), (40, 24), (16, 16), (24, 40), (40, 24), (24, 40))


def optimizer_of(model: Transformer, kind: str = "adamw", *, state_bits: int = 32) -> InnerOptimizer:
    optimizer = build_optimizer(model, kind, weight_decay=0.1, state_bits=state_bits)
    set_learning_rate(optimizer, 0.01)
    return optimizer


def test_all_parameters_have_the_learning_rate_but_only_matrices_weight_decay() -> None:
    model = small_model()
    matrices, norms = optimizer_of(model).param_groups
    assert matrices["lr"] == norms["lr"] == 0.01
    assert matrices["weight_decay"] == 0.1
    assert norms["weight_decay"] == 0
    assert len(norms["params"]) == 2 * 2 + 1
    assert len(matrices["params"]) + len(norms["params"]) == len(list(model.parameters()))


def loss_left(model: Transformer, optimizer: InnerOptimizer) -> float:
    """The fraction of the loss on one batch that is left after thirty steps on it."""
    tokens = torch.randint(0, 300, (2, 17), generator=torch.Generator().manual_seed(0))
    start = float(model.loss(tokens).detach())
    for _ in range(30):
        model.zero_grad()
        torch.autograd.backward([model.loss(tokens)])
        optimizer.step()
    return float(model.loss(tokens).detach()) / start


def test_muon_trains_the_matrices_of_the_layers_and_adamw_all_other_parameters() -> None:
    model = small_model()
    optimizer = optimizer_of(model, "muon")
    set_learning_rate(optimizer, 0.02)
    before = {name: parameter.detach().clone() for name, parameter in model.named_parameters()}
    tokens = torch.randint(0, 300, (2, 17), generator=torch.Generator().manual_seed(0))
    torch.autograd.backward([model.loss(tokens)])
    optimizer.step()
    for name, parameter in model.named_parameters():
        moved, state = parameter.detach() - before[name], optimizer.state[parameter]
        uses_muon = "layers." in name and parameter.ndim == 2
        assert ("momentum_buffer" in state) == uses_muon
        assert ("exp_avg" in state) != uses_muon
        if uses_muon:  # a step is about as large as with AdamW
            assert float(moved.square().mean().sqrt()) == pytest.approx(0.2 * 0.02, rel=0.35)
    assert loss_left(model, optimizer) < 0.5


@pytest.mark.parametrize("kind", ["adamw", "muon"])
def test_a_state_of_8_bits_gives_nearly_the_same_steps_and_is_as_large_as_estimated(
    monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """In the third step, each optimizer goes on with the state of the other."""
    monkeypatch.setattr(moments, "CHUNK_VALUES", 1 << 15)
    models = {bits: small_model(PRESETS["1m"].model_copy(update={"num_layers": 1})) for bits in (32, 8)}
    optimizers = {bits: optimizer_of(model, kind, state_bits=bits) for bits, model in models.items()}
    start = [parameter.detach().clone() for parameter in models[32].parameters()]
    for seed in range(4):
        if seed == 2:
            saved = {bits: optimizer.state_dict() for bits, optimizer in optimizers.items()}
            optimizers[8].load_state_dict(saved[32])
            optimizers[32].load_state_dict(saved[8])
        for bits, optimizer in optimizers.items():
            steps(optimizer, [*models[bits].parameters()], number=1, seed=seed)
    for first, exact, rough in zip(start, models[32].parameters(), models[8].parameters(), strict=True):
        assert (rough - exact).norm() <= 0.03 * (exact - first).norm()
    for bits, optimizer in optimizers.items():
        held = sum(value.nbytes for state in optimizer.state.values() for value in state.values() if value.ndim)
        assert held == state_bytes(models[bits], kind, bits=bits)
    assert state_bytes(models[8], kind, bits=8) < 0.26 * state_bytes(models[8], kind)


@pytest.mark.parametrize("uses_muon", [False, True])
def test_steps_smaller_than_the_resolution_of_16_bits_move_the_mean(uses_muon: bool) -> None:
    torch.manual_seed(0)
    means = []
    for dtype in (torch.float32, torch.bfloat16):
        weight = torch.ones(64, 64, dtype=dtype)  # the next smaller value in bf16 is 0.996
        weight.grad = torch.ones_like(weight)
        group = {"params": [weight], "weight_decay": 0.0, "lr": 1e-3, "rule": MUON if uses_muon else ADAMW}
        optimizer = InnerOptimizer([group], state_bits=8)
        for _ in range(100):
            optimizer.step()
        means.append(1.0 - float(weight.float().mean()))
    assert means[0] > 1e-3
    assert means[1] == pytest.approx(means[0], abs=5e-4)


def matrices() -> list[torch.nn.Parameter]:
    generator = torch.Generator().manual_seed(1)
    return [torch.nn.Parameter(torch.randn(shape, generator=generator)) for shape in SHAPES]


def steps(
    optimizer: InnerOptimizer | torch.optim.Optimizer,
    parameters: list[torch.nn.Parameter],
    number: int = 4,
    seed: int = 2,
) -> None:
    generator = torch.Generator().manual_seed(seed)
    for _ in range(number):
        for parameter in parameters:
            parameter.grad = torch.randn(parameter.shape, generator=generator)
        optimizer.step()


@pytest.mark.parametrize("momentum", [1e-9, 0.95])
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
def test_muon_on_batches_takes_the_steps_of_torch_up_to_rounding(
    monkeypatch: pytest.MonkeyPatch, momentum: float, dtype: torch.dtype
) -> None:
    """torch gets our Newton-Schulz steps. Other tests compare those with a singular value decomposition."""
    monkeypatch.setattr(
        "torch.optim._muon._zeropower_via_newtonschulz",
        lambda matrix, *_: orthogonalize(matrix[None], torch.float32)[0],
    )
    monkeypatch.setattr(optimizer_table, "MUON_MOMENTUM", momentum)
    mine, theirs = matrices(), matrices()
    steps(InnerOptimizer([{"params": mine, "weight_decay": 0.1, "rule": MUON, "lr": 0.02}], matrix_dtype=dtype), mine)
    reference = torch.optim.Muon(theirs, lr=0.02, momentum=momentum, weight_decay=0.1, adjust_lr_fn="match_rms_adamw")
    steps(reference, theirs)
    torch.testing.assert_close(mine, theirs, rtol=0.0, atol=4 * 0.02 * 0.2 * 0.1)


def test_each_matrix_of_a_batch_is_orthogonalised_by_itself_and_tiny_ones_too() -> None:
    batch = torch.randn(3, 24, 40, generator=torch.Generator().manual_seed(3))
    found = orthogonalize(batch * torch.tensor([1e-8, 1.0, 1e4])[:, None, None], dtype=torch.float16)
    expected = torch.cat([orthogonalize(matrix[None], dtype=torch.float32) for matrix in batch])
    torch.testing.assert_close(found.float(), expected, rtol=0.0, atol=0.005)


@pytest.mark.parametrize("shape", SHAPES[:3])
def test_the_singular_values_of_a_step_are_close_to_one(shape: tuple[int, int]) -> None:
    matrix = torch.randn(shape, generator=torch.Generator().manual_seed(3)) * 1e-3
    values = torch.linalg.svdvals(orthogonalize(matrix[None], dtype=torch.float32))
    assert float(values.min()) > 0.4
    assert float(values.max()) < 1.3


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float16])
@pytest.mark.parametrize("rank", [1, 2, 24])
def test_a_step_keeps_the_singular_vectors_and_rounding_does_not_blow_it_up(dtype: torch.dtype, rank: int) -> None:
    generator = torch.Generator().manual_seed(3)
    left, _, right = torch.linalg.svd(torch.randn(64, 24, 40, generator=generator), full_matrices=False)
    left, right = left[:, :, :rank], right[:, :rank]
    values = 0.03 ** torch.rand(64, 1, rank, generator=generator)
    found = orthogonalize((left * values) @ right, dtype=dtype).float()
    assert torch.linalg.matrix_norm(left.mT @ found @ right.mT - torch.eye(rank), ord=2).max() < 0.35
    assert torch.linalg.matrix_norm(found, ord=2).max() < 1.35


@pytest.mark.parametrize("rank", [0, 1, 3, 16])
@pytest.mark.parametrize("is_tall", [False, True])
def test_the_narrow_matrices_of_adapters_get_the_step_that_fp64_gives(rank: int, is_tall: bool) -> None:
    generator = torch.Generator().manual_seed(3)
    left = torch.randn(8, 16, rank, generator=generator) * 0.6 ** torch.arange(rank)
    matrices = left @ torch.randn(8, rank, 576, generator=generator)
    matrices = matrices.mT.contiguous() if is_tall else matrices
    found, expected = (orthogonalize(matrices, dtype) for dtype in (torch.float32, torch.float64))
    assert torch.linalg.matrix_norm(found - expected, ord=2).max() < 1e-3


def test_a_small_batch_gets_a_rougher_step() -> None:
    matrix = torch.randn(1, 128, 384, generator=torch.Generator().manual_seed(3))
    rough, usual = (
        (torch.linalg.svdvals(orthogonalize(matrix, torch.float32, is_costly)) - 1.0).abs().max()
        for is_costly in (is_small_batch(matrix.shape[1:], tokens) for tokens in (512, 2048))
    )
    assert usual < 0.25 < rough < 0.4


def test_adamw_takes_the_same_steps_as_torch_also_from_a_saved_state() -> None:
    """torch gets the hyperparameters in fp32, as our step does."""
    lr, decay = torch.tensor([0.01, 0.1]).tolist()
    beta1, beta2 = torch.tensor([*map(math.log, BETAS)]).exp().tolist()
    mine, theirs = small_model(), small_model()
    groups = [
        {"params": [parameter for parameter in theirs.parameters() if parameter.ndim == 2], "weight_decay": decay},
        {"params": [parameter for parameter in theirs.parameters() if parameter.ndim == 1], "weight_decay": 0.0},
    ]
    optimizer, reference = optimizer_of(mine), torch.optim.AdamW(groups, lr=lr, betas=(beta1, beta2), fused=True)
    for seed in range(4):
        if seed == 2:
            saved, optimizer = optimizer.state_dict(), optimizer_of(mine)
            optimizer.load_state_dict(saved)
        tokens = torch.randint(0, 300, (2, 17), generator=torch.Generator().manual_seed(seed))
        for model, its_optimizer in ((mine, optimizer), (theirs, reference)):
            model.zero_grad()
            torch.autograd.backward([model.loss(tokens)])
            its_optimizer.step()
    for one, other in zip(mine.parameters(), theirs.parameters(), strict=True):
        assert torch.equal(one, other)


@pytest.mark.parametrize("uses_muon", [False, True])
@pytest.mark.parametrize(("loss", "factor"), [(3.0, 1.0), (math.nan, 1.0), (LEARNT_LOSS / 4, 0.25), (-1e-9, 0.0)])
def test_below_the_learnt_loss_a_step_shrinks_with_the_loss(uses_muon: bool, loss: float, factor: float) -> None:
    def change(loss: float) -> torch.Tensor:
        weight, _, _, other, *_ = matrices()
        weight.grad = other.detach()
        optimizer = InnerOptimizer([{"params": [weight], "weight_decay": 0.1, "rule": MUON if uses_muon else ADAMW}])
        settings = StepSettings(batch_sequences=1, batch_tokens=8, learning_rate=0.1, weight_decay=0.1, smoothing=1.0)
        optimizer.update(settings, torch.tensor(loss))
        return (weight - matrices()[0]).detach()

    assert change(LEARNT_LOSS).abs().mean() > 0.01
    torch.testing.assert_close(change(loss), factor * change(LEARNT_LOSS))


@pytest.mark.slow
def test_a_step_on_a_cpu_does_not_import_the_compiler() -> None:
    script = """
import sys, torch
from model.architectures.presets import PRESETS
from model.architectures.transformer import Transformer
from model.training.optimizer import build_optimizer
from protocol.run.step_rule import StepSettings
model = Transformer(PRESETS["1m"])
optimizer = build_optimizer(model, "muon", weight_decay=0.1)
model.loss(torch.arange(9)[None]).backward()
settings = StepSettings(batch_sequences=1, batch_tokens=8, learning_rate=0.01, weight_decay=0.1, smoothing=1.0)
optimizer.update(settings, torch.tensor(1.0))
assert optimizer.named_tensors() and "torch._dynamo" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", script], check=True)
