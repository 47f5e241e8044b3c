"""The loss that is computed in chunks."""

import pytest
import torch
from torch.nn import functional as F

from model.architectures.layers.loss import HeadInput, head_loss
from model.architectures.layers.token_rows import TokenRows
from tests.model.shapes import random_tokens, small_config, small_model


@pytest.mark.parametrize("num_positions", [1, 255, 256, 700])
def test_the_chunked_loss_equals_the_plain_cross_entropy(num_positions: int) -> None:
    source = torch.Generator().manual_seed(1)
    hidden = torch.randn(num_positions, 16, generator=source, dtype=torch.float32).requires_grad_()
    weight = (torch.randn(8200, 16, generator=source) * 0.3).requires_grad_()
    targets = torch.randint(0, 8200, (num_positions,), generator=source)
    got = head_loss(hidden, weight, targets) / num_positions
    got_grads = torch.autograd.grad(got * 3, (hidden, weight))
    expected = F.cross_entropy(F.linear(hidden, weight), targets)
    expected_grads = torch.autograd.grad(expected * 3, (hidden, weight))
    torch.testing.assert_close(got, expected, rtol=1e-6, atol=1e-6)
    for mine, reference in zip(got_grads, expected_grads, strict=True):
        torch.testing.assert_close(mine, reference, rtol=1e-4, atol=1e-7)


@pytest.mark.parametrize("vocab_size", [300, 8200], ids=["converted at once", "in chunks"])
def test_a_frozen_weight_in_16_bits_gives_the_same_loss_and_gradient(vocab_size: int) -> None:
    source = torch.Generator().manual_seed(1)
    hidden = torch.randn(300, 16, generator=source).requires_grad_()
    weight = torch.randn(vocab_size, 16, generator=source).bfloat16()
    targets = torch.randint(0, vocab_size, (300,), generator=source)
    losses = [head_loss(hidden, head, targets) / len(targets) for head in (weight, weight.float())]
    got, expected = ((loss.detach(), *torch.autograd.grad(loss, hidden)) for loss in losses)
    torch.testing.assert_close(got, expected)


def test_the_chunked_loss_computes_no_gradients_unless_required(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.Tensor, "addmm_", None)  # only the gradients need it
    hidden, weight = torch.ones(4, 16), torch.ones(8200, 16).requires_grad_()
    with torch.no_grad():
        loss = head_loss(hidden, weight, torch.zeros(4, dtype=torch.int64))
    assert float(loss) / 4 == pytest.approx(9.0119, abs=1e-3)


@pytest.mark.parametrize("weights", [torch.float32, torch.bfloat16])
def test_the_loss_in_bfloat16_is_close_to_that_in_fp32(weights: torch.dtype) -> None:
    model, tokens = small_model(small_config(vocab_size=8200)), random_tokens(2, 33, vocab_size=8200)
    exact = model.loss(tokens)
    for parameter in model.parameters():
        parameter.data = parameter.data.to(weights)
    with torch.autocast("cpu", dtype=torch.bfloat16):
        rough = model.loss(tokens)
    torch.autograd.backward([rough])
    assert rough.dtype == torch.float32
    assert float(rough.detach()) == pytest.approx(float(exact.detach()), abs=0.02)
    assert all(p.grad is not None and bool(torch.isfinite(p.grad).all()) for p in model.parameters())


def test_each_position_can_have_its_own_weight_in_the_loss() -> None:
    """With a cap, trained rows of the head, padding, and more positions than one chunk has."""
    torch.manual_seed(0)
    hidden = torch.randn(300, 8, requires_grad=True)
    weight = torch.randn(50, 8)
    targets = torch.randint(-1, 50, (300,))
    scales = torch.randn(300)
    rows = TokenRows(weight, [3, 7])
    logits = 5 * torch.tanh(hidden @ weight.index_copy(0, *rows.added_to(weight)).T / 5)
    expected = torch.nn.functional.cross_entropy(logits, targets, ignore_index=-1, reduction="none")
    losses = HeadInput(hidden, weight, 5.0, rows).cross_entropies(targets)
    torch.testing.assert_close(losses, expected)
    ours, plain = (torch.autograd.grad(found @ scales, [hidden, rows.delta]) for found in (losses, expected))
    torch.testing.assert_close(ours, plain)
