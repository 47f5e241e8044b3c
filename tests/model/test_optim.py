"""The inner optimizers.

AdamW and Muon give the same results as the versions in torch, also where Muon computes in fp32 because bfloat16 is slow.
"""

import pytest
import torch

from model import optim
from model.optim import (
    ADAMW_RMS,
    BETAS,
    InnerOptimizer,
    StatelessOptimizer,
    build_optimizer,
    orthogonalised,
    set_learning_rate,
    state_bytes_per_parameter,
)
from model.transformer import Transformer
from tests.model.shapes import small_model

SHAPES = ((24, 40), (40, 24), (16, 16))


def optimizer_of(model: Transformer, kind: str = "adamw") -> InnerOptimizer:
    optimizer = build_optimizer(model, kind, weight_decay=0.1)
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


@pytest.mark.usefixtures("no_compiler")
def test_the_optimizer_does_not_load_the_compiler_of_torch() -> None:
    model = small_model()
    optimizer, before = optimizer_of(model), model.head_weight.clone()
    torch.autograd.backward([model.loss(torch.zeros(2, 17, dtype=torch.int64))])
    torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
    optimizer.step()
    assert not torch.equal(model.head_weight, before)


def loss_left(model: Transformer, optimizer: InnerOptimizer) -> float:
    """The share of the loss on one batch that is left after thirty steps on it."""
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


@pytest.mark.parametrize("kind", ["adamw", "muon", "stateless"])
def test_the_optimizer_state_is_as_large_as_estimated(kind: str) -> None:
    model = small_model()
    optimizer = optimizer_of(model, kind)
    torch.autograd.backward([model.loss(torch.zeros(2, 17, dtype=torch.int64))])
    optimizer.step()
    held = sum(4 * value.numel() for state in optimizer.state.values() for value in state.values() if value.ndim)
    total = sum(parameter.numel() for parameter in model.parameters())
    assert held / total == pytest.approx(state_bytes_per_parameter(model, kind))


def test_steps_smaller_than_the_resolution_of_16_bits_move_the_mean() -> None:
    torch.manual_seed(0)
    weight = torch.ones(64, 64, dtype=torch.bfloat16)  # the next smaller value is 0.996
    weight.grad = torch.ones_like(weight)
    optimizer = StatelessOptimizer([{"params": [weight], "weight_decay": 0.0, "lr": 1e-4 / ADAMW_RMS}])
    for _ in range(100):
        optimizer.step()
    assert float(weight.float().mean()) == pytest.approx(1.0 - 100 * 1e-4, abs=5e-4)


def matrices() -> list[torch.nn.Parameter]:
    generator = torch.Generator().manual_seed(1)
    return [torch.nn.Parameter(torch.randn(shape, generator=generator)) for shape in SHAPES]


def steps(
    optimizer: InnerOptimizer | torch.optim.Optimizer, parameters: list[torch.nn.Parameter], number: int = 4
) -> None:
    generator = torch.Generator().manual_seed(2)
    for _ in range(number):
        for parameter in parameters:
            parameter.grad = torch.randn(parameter.shape, generator=generator)
        optimizer.step()


def ours(parameters: list[torch.nn.Parameter]) -> InnerOptimizer:
    optimizer = InnerOptimizer([{"params": parameters, "weight_decay": 0.1, "uses_muon": True}])
    optim.set_learning_rate(optimizer, 0.02)
    return optimizer


@pytest.mark.parametrize("momentum", [0.0, 0.9, 0.95])
def test_in_bfloat16_the_steps_are_exactly_those_of_torch(monkeypatch: pytest.MonkeyPatch, momentum: float) -> None:
    monkeypatch.setattr(optim, "fast_dtype", lambda device: torch.bfloat16)
    monkeypatch.setattr(optim, "MUON_MOMENTUM", momentum)
    mine, theirs = matrices(), matrices()
    steps(ours(mine), mine)
    reference = torch.optim.Muon(theirs, lr=0.02, momentum=momentum, weight_decay=0.1, adjust_lr_fn="match_rms_adamw")
    steps(reference, theirs)
    for one, other in zip(mine, theirs, strict=True):
        assert torch.equal(one, other)


def test_in_fp32_the_steps_differ_only_by_rounding(monkeypatch: pytest.MonkeyPatch) -> None:
    found = []
    for dtype in (torch.float32, torch.bfloat16):
        monkeypatch.setattr(optim, "fast_dtype", lambda device, dtype=dtype: dtype)
        parameters = matrices()
        steps(ours(parameters), parameters)
        found.append(parameters)
    for exact, rounded in zip(*found, strict=True):
        torch.testing.assert_close(exact, rounded, rtol=0.0, atol=4 * 0.02 * 0.2 * 0.1)


@pytest.mark.parametrize("capability", ["amx_bf16", "avx512_bf16", None])
def test_bfloat16_is_used_on_cpus_with_instructions_for_it(
    monkeypatch: pytest.MonkeyPatch, capability: str | None
) -> None:
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {capability: True} if capability else {})
    optim.fast_dtype.cache_clear()
    expected = torch.bfloat16 if capability else torch.float32
    assert optim.fast_dtype(torch.device("cpu")) == expected
    optim.fast_dtype.cache_clear()


@pytest.mark.parametrize("shape", SHAPES)
def test_the_singular_values_of_a_step_are_close_to_one(shape: tuple[int, int]) -> None:
    matrix = torch.randn(shape, generator=torch.Generator().manual_seed(3)) * 1e-3
    values = torch.linalg.svdvals(orthogonalised(matrix, dtype=torch.float32))
    assert float(values.min()) > 0.4
    assert float(values.max()) < 1.3


def test_adamw_takes_the_same_steps_as_torch_also_from_a_saved_state() -> None:
    mine, theirs = small_model(), small_model()
    groups = [
        {"params": [parameter for parameter in theirs.parameters() if parameter.ndim == 2], "weight_decay": 0.1},
        {"params": [parameter for parameter in theirs.parameters() if parameter.ndim == 1], "weight_decay": 0.0},
    ]
    optimizer, reference = optimizer_of(mine), torch.optim.AdamW(groups, lr=0.01, betas=BETAS, fused=True)
    for seed in range(4):
        if seed == 2:
            saved, optimizer = optimizer.state_dict(), optimizer_of(mine)
            optimizer.load_state_dict(saved)
        tokens = torch.randint(0, 300, (2, 17), generator=torch.Generator().manual_seed(seed))
        for model, each in ((mine, optimizer), (theirs, reference)):
            model.zero_grad()
            torch.autograd.backward([model.loss(tokens)])
            each.step()
    for one, other in zip(mine.parameters(), theirs.parameters(), strict=True):
        assert torch.equal(one, other)
