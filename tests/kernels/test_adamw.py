"""One step of AdamW."""

import pytest
import torch

from kernels.adamw import adamw


@pytest.mark.slow  # the optimizers of torch take seconds to load its compiler
@pytest.mark.parametrize("is_reference", [True, False])
def test_steps_with_changing_settings_are_those_of_torch(is_reference: bool) -> None:
    generator = torch.Generator().manual_seed(0)
    expected = torch.randn(300, generator=generator)
    weights, mean, mean_square = expected.clone(), torch.zeros(300), torch.zeros(300)
    optimizer = torch.optim.AdamW([expected], betas=(0.9, 0.95), eps=1e-8)
    for step, (lr, weight_decay) in enumerate([(0.0, 0.1), (0.1, 0.1), (0.03, 0.0), (0.2, 0.5)], 1):
        expected.grad = torch.randn(300, generator=generator) * torch.logspace(-10, 0, 300)  # so that eps matters
        optimizer.param_groups[0].update(lr=lr, weight_decay=weight_decay)
        optimizer.step()
        settings = torch.tensor([lr, weight_decay, 0.9, 0.95])
        function = adamw.reference if is_reference else adamw
        function(weights, expected.grad, mean, mean_square, torch.tensor(float(step)), settings, 1e-8)
        torch.testing.assert_close(weights, expected, rtol=0, atol=1e-6)
