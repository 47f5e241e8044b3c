"""Several ranks of torch.distributed, with a fake peer."""

import json
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from llm_node import Swarm, SwarmError
from node.learners.script.channel import ScriptChannel
from node.learners.script.script_learner import ScriptLearner
from tests.llm_node.api.fake_peer import fake_peer, wait_for_steps
from tests.llm_node.api.scripts import add_one, net, train, values_of
from tests.net.process import FORKS
from tests.waiting import eventually_blocking

pytestmark = pytest.mark.net


def _main(script: Callable[[int], object], rank: int, folder: Path) -> None:
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=2)
    torch.manual_seed(rank)
    (folder / f"{rank}.json").write_text(json.dumps(script(rank)))
    dist.barrier()  # gloo fails if a rank leaves while the other is still connecting
    dist.destroy_process_group()


def on_two_ranks(script: Callable[[int], list[float]], folder: Path) -> list[list[float]]:
    """What `script` returns on each rank."""
    ranks = [FORKS.Process(target=_main, args=(script, rank, folder), daemon=True) for rank in range(2)]
    for rank in ranks:
        rank.start()
    for rank in ranks:
        rank.join()
        assert rank.exitcode == 0
    return [json.loads((folder / f"{rank}.json").read_text()) for rank in range(2)]


def _train_with_loss(rank: int) -> list[float]:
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
        train(Swarm("link", model, optimizer, loss=lambda: model(torch.ones(4, 2)).mean(), discard_weights=True), step)
    return torch.cat([parameter.detach().flatten() for parameter in model.parameters()]).tolist()


def test_the_ranks_of_ddp_keep_equal_weights_even_if_the_loss_calls_the_wrapper(tmp_path: Path) -> None:
    first, second = on_two_ranks(_train_with_loss, tmp_path)
    assert first == second == pytest.approx([4.0] * 10, abs=0.1)


def _evaluate_on_rank_0(rank: int) -> list[float]:
    model = DistributedDataParallel(net())
    seen: list[float] = []

    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        eventually_blocking(lambda: is_evaluating)
        add_one(learner, channel)
        add_one(learner, channel)
        channel.wait()
        seen.append(float(learner.flat.theta[0]))
        eventually_blocking(lambda: channel.counters.is_done)
        add_one(learner, channel)

    def evaluate() -> list[float]:
        swarm.step(0)
        assert values_of(model) == {1.0}
        return seen

    is_evaluating = False
    with fake_peer(net(1.0), story), Swarm("link", model) as swarm:
        swarm.step(1)
        if rank == 0:
            is_evaluating = True
            assert eventually_blocking(evaluate) == [3.0]
        swarm.step(1)
        assert values_of(model) == {3.0}
    return [*values_of(model)]


def test_rank_0_alone_may_call_step_0_and_all_ranks_get_the_weights_from_after_their_loop(tmp_path: Path) -> None:
    assert on_two_ranks(_evaluate_on_rank_0, tmp_path) == [[4.0], [4.0]]


def _sample(rank: int) -> list[float]:
    swarm = Swarm("link", DistributedDataParallel(net()))
    sampler = swarm.sampler(range(101))
    with fake_peer(net(), add_one), swarm:
        found = [swarm.seed, len(sampler), *sampler]
    return [*found]


def test_the_sampler_divides_the_data_between_the_ranks_and_each_has_its_own_seed(tmp_path: Path) -> None:
    first, second = on_two_ranks(_sample, tmp_path)
    assert first[0] != second[0]
    assert first[1] == second[1] == len(first[2:]) == len(second[2:]) == 51
    assert {*first[2:], *second[2:]} == set(range(101))


def _shard(rank: int) -> list[float]:
    from torch.distributed.fsdp import FullyShardedDataParallel

    for use_orig_params in (False, True):
        inner = nn.Linear(4, 4)
        model = FullyShardedDataParallel(inner, device_id=torch.device("cpu"), use_orig_params=use_orig_params)
        for given in (model, inner):
            with pytest.raises(SwarmError, match="is sharded, as by FSDP"):
                train(Swarm("link", given))
    return []


def test_a_model_in_fsdp1_is_refused_on_all_ranks(tmp_path: Path) -> None:
    on_two_ranks(_shard, tmp_path)
