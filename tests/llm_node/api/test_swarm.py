"""`Swarm` and `ScriptLearner` together, in one process and without a network."""

import random
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch import distributed as dist
from torch.nn.parallel import DistributedDataParallel

import llm_node
from averaging.rule.replica import Replica
from averaging.rule.slice import RemoteUpdate
from llm_node import Swarm, SwarmError
from node.learners.script.channel import ScriptChannel
from node.learners.script.script_learner import ScriptLearner
from node.rounds.training_state import ALL_WEIGHTS
from protocol.identity import PeerId
from tests.llm_node.api.fake_peer import fake_peer, wait_for_steps
from tests.net.process import FORKS


def net(value: float | None = None) -> nn.Module:
    model = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2))
    if value is not None:
        for parameter in model.parameters():
            nn.init.constant_(parameter, value)
    return model


def values_of(model: nn.Module) -> set[float]:
    return {value for parameter in model.parameters() for value in parameter.flatten().tolist()}


def train(swarm: Swarm, step: Callable[[], object] = lambda: None) -> Swarm:
    """Take steps until the run ends."""
    with swarm:
        while True:
            step()
            swarm.step(1)
    return swarm


def add_one(learner: ScriptLearner, channel: ScriptChannel) -> None:
    with learner.changing(ALL_WEIGHTS):
        learner.flat.theta += 1


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_the_block_begins_with_the_weights_of_the_run_and_ends_with_the_run(dtype: torch.dtype) -> None:
    model = net().to(dtype)
    with fake_peer(net(3.0), add_one), Swarm("link", model) as swarm:
        assert values_of(model) == {3.0}
        while True:
            swarm.step(1)
    assert swarm.has_ended
    assert values_of(model) == {4.0}
    with pytest.raises(SwarmError, match="outside the `with` block"):
        swarm.step(1)


def test_steps_that_are_taken_while_the_peer_computes_a_correction_are_kept() -> None:
    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        with learner.changing(ALL_WEIGHTS):
            wait_for_steps(learner, 3)
            learner.flat.theta += 0.5

    model = net()
    steps = []

    @torch.no_grad()
    def step() -> None:
        steps.append(1)
        for parameter in model.parameters():
            parameter.add_(1)

    with fake_peer(net(0.0), story):
        train(Swarm("link", model), step)
    assert values_of(model) == {len(steps) + 0.5}


@pytest.mark.slow
def test_a_compiled_model_has_the_same_names_and_computes_with_the_corrections() -> None:
    model: Any = torch.compile(nn.Sequential(nn.Linear(1, 1, bias=False)), backend="eager")
    initial = nn.Sequential(nn.Linear(1, 1, bias=False))
    nn.init.ones_(initial.get_parameter("0.weight"))
    with fake_peer(initial, add_one):
        train(Swarm("link", model), lambda: model(torch.ones(1)))
    assert model(torch.ones(1)).item() == 2.0


def test_the_statistics_of_batchnorm_get_no_outer_momentum() -> None:
    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        learner.state.replica.swarm_size.value = 32.0
        learner.state.end_round(1)

    model = net()

    def step() -> None:
        if values_of(model) == {1.0}:
            for tensor in model.state_dict().values():
                tensor.fill_(0.125)

    with fake_peer(net(1.0), story):
        train(Swarm("link", model), step)
    assert max(values_of(model)) < 0.0
    assert model.state_dict()["1.running_var"].tolist() == model.state_dict()["1.running_mean"].tolist() == [0.125] * 2


def test_measuring_a_loss_leaves_the_weights_modes_and_random_numbers_of_the_script_as_they_were() -> None:
    losses: list[float | None] = []

    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        losses.extend(learner.sample_loss(slice(0, 10), torch.full((10,), value)) for value in (2.0, 2.0, 3.0))

    model = net()
    model.get_submodule("0").eval()

    def loss() -> Tensor:
        assert not any(module.training for module in model.modules())
        assert not torch.is_grad_enabled()
        return torch.rand(()) + random.random() - sum(parameter.sum() for parameter in model.parameters())

    with fake_peer(net(1.0), story, has_loss=True):
        states = torch.get_rng_state().tolist(), random.getstate()
        train(Swarm("link", model, loss=loss))
    assert losses[0] == losses[1] == pytest.approx((losses[2] or 0.0) + 10)
    assert values_of(model) == {1.0}
    assert [module.training for module in model.modules()] == [True, False, True]
    assert (torch.get_rng_state().tolist(), random.getstate()) == states


@pytest.mark.parametrize(("slope", "is_refused"), [(-1.0, False), (1.0, True)])
def test_a_public_partner_is_checked_by_a_loss_that_is_negative(slope: float, is_refused: bool) -> None:
    outcomes = []
    partner = PeerId("stranger")

    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        own = learner.state.end_round(1)
        other = Replica(torch.ones(4))
        other.theta += 0.75
        update = RemoteUpdate(peer=partner, round=0, tokens=1, payload=other.end_round(0).payload, is_trusted=False)
        outcomes.append(learner.state.apply(own, [update]).kind)

    initial, model = nn.Linear(2, 2, bias=False), nn.Linear(2, 2, bias=False)
    nn.init.ones_(initial.weight)
    with fake_peer(initial, story, has_loss=True):
        swarm = Swarm("link", model, loss=lambda: slope * model.weight.sum() - 10)
        train(swarm, lambda: model.weight.data.clamp_(min=1.5))
    assert (outcomes == ["refused"]) == is_refused
    assert (values_of(model) == {1.5}) == is_refused


@pytest.mark.parametrize("kind", [torch.optim.Adam, torch.optim.Adagrad])
def test_a_script_that_diverges_gets_its_last_good_weights_and_a_new_optimizer_state(kind: Any) -> None:
    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        learner.state.end_round(1)
        wait_for_steps(learner, 2)

    model = net()
    optimizer = kind(model.parameters())
    factors = [torch.nan]

    def step() -> None:
        for parameter in model.parameters():
            parameter.grad = torch.full_like(parameter, factors[0])
        factors[0] = 0.0
        optimizer.step()

    with fake_peer(net(1.0), story):
        train(Swarm("link", model, optimizer), step)
    assert values_of(model) == {1.0}


def test_a_weights_only_checkpoint_has_the_newest_weights_of_the_script() -> None:
    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        wait_for_steps(learner, 2)
        tensors, meta = learner.state.weights_only_checkpoint()
        assert tensors["theta"].max() == 5.0
        learner.state.restore({"theta": tensors["theta"] + 1.0}, meta)

    model = net()

    def step() -> None:
        if values_of(model) == {1.0}:
            model.load_state_dict(net(5.0).state_dict())

    with fake_peer(net(1.0), story):
        train(Swarm("link", model), step)
    assert values_of(model) == {6.0}


def test_a_checkpoint_of_a_script_that_has_diverged_continues_from_the_last_good_weights() -> None:
    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        tensors, meta = learner.state.checkpoint()
        learner.state.restore(tensors | {"theta": torch.full_like(tensors["theta"], torch.nan)}, meta)

    model = net()
    with fake_peer(net(1.0), story):
        train(Swarm("link", model))
    assert values_of(model) == {1.0}


def test_the_random_numbers_of_a_loss_check_depend_on_the_exact_weights() -> None:
    losses: list[float | None] = []

    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        losses.append(learner.sample_loss(slice(0, 10), torch.ones(10)))

    for value in (1.0, 1.000001):
        with fake_peer(net(value), story, has_loss=True):
            train(Swarm("link", net(), loss=lambda: torch.rand(())))
    assert losses[0] != losses[1]


def test_a_run_that_ends_during_joining_leaves_the_final_weights() -> None:
    model = net()
    with fake_peer(net(1.0), add_one, lets_train=False):
        train(Swarm("link", model), lambda: nn.init.zeros_(model.get_parameter("0.bias")))
    assert values_of(model) == {2.0}


def test_the_callback_answers_during_an_evaluation_even_if_the_loss_evaluates_too() -> None:
    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        assert learner.evaluate() == 0.5
        add_one(learner, channel)

    def evaluate() -> float:
        callback.on_prediction_step(None, None, control)
        return 0.5

    model = net()
    control = SimpleNamespace(should_training_stop=False)
    callback = llm_node.SwarmCallback("link", loss=evaluate)
    with fake_peer(net(1.0), story):
        callback.on_train_begin(None, None, control, model=model)
        callback.on_step_end(SimpleNamespace(train_batch_size=1, gradient_accumulation_steps=1), None, control)
        while not control.should_training_stop:
            evaluate()
        callback.on_train_end(None, None, control)
    evaluate()
    assert values_of(model) == {2.0}


def test_the_script_can_read_the_state_of_the_swarm() -> None:
    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        channel.counters.progress = 0.25
        channel.counters.lr_factor = 1.5
        channel.counters.num_peers = 3
        channel.counters.round = 7

    with fake_peer(net(), story):
        swarm = train(Swarm("link", net()))
    assert (swarm.progress, swarm.lr_factor, swarm.num_peers, swarm.round) == (0.25, 1.5, 3, 7)


def test_a_script_that_does_not_fit_the_run_gets_one_error_and_keeps_its_weights() -> None:
    model = net(5.0)
    with fake_peer(net(), add_one, has_loss=True), pytest.raises(SwarmError, match="give Swarm a function `loss`"):
        train(Swarm("link", model))
    with fake_peer(nn.Linear(2, 2), add_one), pytest.raises(SwarmError, match="it has no tensor 'bias'"):
        train(Swarm("link", model))
    assert values_of(model) == {5.0}


def test_an_error_in_the_loss_reaches_the_script_with_its_own_weights() -> None:
    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        learner.sample_loss(slice(0, 10), torch.zeros(10))

    model = net()
    with fake_peer(net(1.0), story), pytest.raises(ZeroDivisionError):
        train(Swarm("link", model, loss=lambda: 1 / 0))
    assert values_of(model) == {1.0}


def _rank(rank: int, folder: Path) -> None:
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=2)
    torch.manual_seed(rank)
    model = DistributedDataParallel(net())
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-5)

    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        for _ in range(3):
            assert learner.evaluate() is not None
            add_one(learner, channel)
            wait_for_steps(learner, 4)
        assert channel.counters.num_samples % 2 == 0  # those of both ranks

    def step() -> None:
        model(torch.randn(4, 2)).tanh().mean().backward()
        optimizer.step()
        optimizer.zero_grad()

    with fake_peer(net(1.0), story):
        train(Swarm("link", model, optimizer, loss=lambda: model(torch.ones(4, 2)).mean()), step)
    torch.save(torch.cat([parameter.detach().flatten() for parameter in model.parameters()]), folder / f"{rank}.pt")
    dist.destroy_process_group()


@pytest.mark.net
def test_the_ranks_of_ddp_keep_equal_weights_even_if_the_loss_calls_the_wrapper(tmp_path: Path) -> None:
    ranks = [FORKS.Process(target=_rank, args=(rank, tmp_path), daemon=True) for rank in range(2)]
    for rank in ranks:
        rank.start()
    for rank in ranks:
        rank.join()
        assert rank.exitcode == 0
    first, second = (torch.load(tmp_path / f"{rank}.pt") for rank in range(2))
    assert first.equal(second)
    assert first.tolist() == pytest.approx([4.0] * 10, abs=0.1)
