"""Scripts that would silently lose or corrupt weights get an error instead."""

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn

from llm_node import Host, Swarm, SwarmError
from llm_node.api.frozen import check_frozen, fingerprints
from node.learners.script.channel import ScriptChannel
from node.learners.script.script_learner import ScriptLearner
from node.rounds.training_state import ALL_WEIGHTS
from tests.llm_node.api.fake_peer import fake_peer, wait_for_steps
from tests.llm_node.api.scripts import add_one, net, train, values_of


def test_a_script_with_a_better_checkpoint_keeps_it_unless_it_discards_it() -> None:
    model: Any = net(2.3)
    ways_on = r"loss of 2\.3, .* 4\.9; start a new run .*Host.* discard_weights=True$"
    with fake_peer(net(4.9), add_one), pytest.raises(SwarmError, match=ways_on):
        train(Swarm("link", model, loss=lambda: model[0].bias[0]))
    assert values_of(model) == values_of(net(2.3))
    with fake_peer(net(5.0), add_one):
        train(Swarm("link", model, loss=lambda: model[0].bias[0], discard_weights=True))
    assert values_of(model) == {6.0}


@pytest.mark.parametrize(("own", "run"), [(2.25, 2.5), (9.0, 2.0), (-8.0, -7.0), (torch.nan, 2.0)])
def test_weights_that_are_not_much_better_than_the_runs_are_replaced(own: float, run: float) -> None:
    model: Any = net(own)
    with fake_peer(net(run), add_one):
        train(Swarm("link", model, loss=lambda: model[0].bias[0]))
    assert values_of(model) == {run + 1}


def correct_often(learner: ScriptLearner, channel: ScriptChannel) -> None:
    for number in range(6):
        with learner.changing(ALL_WEIGHTS):
            learner.flat.theta += 0.1 * torch.randn(
                len(learner.flat.theta), generator=torch.Generator().manual_seed(number)
            )
        channel.wait()
        wait_for_steps(learner, 2)


def step_of(model: nn.Module, master: nn.Module, *, lr: float) -> Callable[[], None]:
    """The optimizer updates `master`, which is then copied into `model`."""
    optimizer = torch.optim.Adam(master.parameters(), lr=lr)

    def step() -> None:
        optimizer.zero_grad()
        master(torch.randn(4, 16, dtype=next(master.parameters()).dtype)).square().mean().backward()
        optimizer.step()
        model.load_state_dict(master.state_dict())

    return step


@pytest.mark.parametrize("has_initial_weights", [False, True])
def test_master_weights_outside_the_model_are_named(has_initial_weights: bool) -> None:
    torch.manual_seed(0)
    master = nn.Linear(16, 16)
    initial = master if has_initial_weights else nn.Linear(16, 16)
    model = copy.deepcopy(master).bfloat16()
    with fake_peer(initial, correct_often), pytest.raises(SwarmError, match=r"has undone .* master weights"):
        train(Swarm("link", model), step_of(model, master, lr=1e-2))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("lr", [0.0, 1e-3, 1.0])
def test_an_ordinary_optimizer_passes_the_undo_check(lr: float, dtype: torch.dtype) -> None:
    torch.manual_seed(0)
    model = nn.Linear(16, 16, dtype=dtype)
    with fake_peer(nn.Linear(16, 16), correct_often):
        assert train(Swarm("link", model), step_of(model, model, lr=lr)).has_ended


def with_frozen_layer(seed: int) -> Any:
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Linear(300, 300, bias=False).requires_grad_(False), nn.Linear(300, 1))
    model.register_buffer("mask", torch.full((3, 3), -torch.inf).triu(1))
    model.register_buffer("features", torch.ones(3))
    return model


@pytest.mark.parametrize("noise", [1.0, 0.05])
def test_a_frozen_layer_that_differs_is_refused_by_its_name(noise: float) -> None:
    model = with_frozen_layer(0)
    model[0].weight += noise * with_frozen_layer(1)[0].weight
    with fake_peer(with_frozen_layer(0), add_one), pytest.raises(SwarmError, match=r"frozen tensor 0\.weight differs"):
        train(Swarm("link", model))


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_a_frozen_layer_may_have_another_dtype_and_a_buffer_that_differs_is_named(
    dtype: torch.dtype, caplog: pytest.LogCaptureFixture
) -> None:
    model = with_frozen_layer(0).to(dtype)
    model.features += 1
    with fake_peer(with_frozen_layer(0), add_one):
        train(Swarm("link", model))
    assert "the buffer features differs" in caplog.text


def test_wrong_arguments_get_one_line() -> None:
    wrong: Any = None
    with pytest.raises(SwarmError, match=r"None is no invitation link; .*Host"):
        Swarm(wrong, net())
    wrong = [net()]
    with pytest.raises(SwarmError, match="a Sequential is no optimizer"):
        Swarm("link", net(), wrong)
    with pytest.raises(SwarmError, match=r"Host has no argument epochs; choose from .*days"):
        Host(epochs=2)
    with pytest.raises(SwarmError, match="cannot be the name of a run"):
        Host("../up")


def test_a_second_block_and_an_impossible_number_of_samples_are_refused() -> None:
    with fake_peer(net(), add_one), Swarm("link", net()) as swarm:
        with pytest.raises(SwarmError, match="is in use"), swarm:
            pass
        for samples in (-1, torch.nan):
            with pytest.raises(ValueError, match="at least 0"):
                swarm.step(samples)  # type: ignore[arg-type]


def test_a_frozen_layer_may_be_quantized_or_renamed() -> None:
    model = with_frozen_layer(0)
    expected = fingerprints(model, shared=())
    model[0].weight.data = model[0].weight.to(torch.int8)
    check_frozen(model, expected)
    del model[0].weight
    check_frozen(model, expected)
