"""The parameters of a model as one vector."""

import pytest
import torch
from torch import nn

from model.training.flat_parameters import FlatParameters


class TestFlatParameters:
    @staticmethod
    def tied_model() -> nn.Module:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Embedding(5, 3), nn.Linear(3, 5, bias=False), nn.LayerNorm(5))
        model[1].weight = model[0].weight
        return model

    def test_model_and_optimizer_work_on_theta(self) -> None:
        reference, model = self.tied_model(), self.tied_model()
        flat = FlatParameters(model)
        assert flat.theta.shape == (5 * 3 + 5 + 5,), "tied parameters are stored once"
        for name, view in flat.views(flat.theta.clone()).items():
            assert torch.equal(view, reference.get_parameter(name))
        model(torch.tensor([0, 1])).pow(3).sum().backward()
        before = flat.theta.clone()
        torch.optim.AdamW(model.parameters(), lr=0.1).step()
        assert not torch.equal(flat.theta, before)
        flat.theta.zero_()
        assert not any(parameter.any() for parameter in model.parameters())
        with pytest.raises(RuntimeError, match="sum exactly"):
            flat.views(torch.zeros(24))

    @pytest.mark.parametrize("module", [nn.Identity(), nn.Sequential(nn.Linear(2, 2), nn.Linear(2, 2).double())])
    def test_unsuitable_modules_are_refused(self, module: nn.Module) -> None:
        with pytest.raises(ValueError, match="parameters"):
            FlatParameters(module)
