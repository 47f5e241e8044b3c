"""Peers get other batches, and equal batches have equal hashes."""

import copy
import pickle
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torch.utils.data import DataLoader

from llm_node import Swarm
from node.learners.script.channel import ScriptChannel
from node.learners.script.script_learner import ScriptLearner
from tests.llm_node.api.fake_peer import fake_peer
from tests.llm_node.api.scripts import net
from tests.waiting import eventually_blocking

ROWS: Any = torch.arange(200.0).view(100, 2)


def hash_of(batches: Callable[[Swarm], Iterable[torch.Tensor]]) -> float:
    """What a peer publishes. Each call joins a run with other weights, as a peer that starts later does."""
    hashes = []

    def story(learner: ScriptLearner, channel: ScriptChannel) -> None:
        hashes.append(eventually_blocking(lambda: channel.counters.batches_hash))

    torch.seed()
    model = net()
    with fake_peer(net(), story), Swarm("link", model) as swarm:
        pickle.dumps(copy.deepcopy(model))  # our hooks must allow this
        with torch.no_grad():
            model(torch.randn(2, 2))  # an evaluation does not count
        torch.manual_seed(1337)
        for batch in batches(swarm):
            model(batch)
            swarm.step(len(batch))
    assert not any(module._forward_pre_hooks for module in model.modules())
    return hashes[0]


def test_scripts_with_a_fixed_seed_or_order_have_the_same_hash() -> None:
    for shuffle in (False, True):
        loader = DataLoader(ROWS, batch_size=10, shuffle=shuffle)
        assert hash_of(lambda swarm: loader) == hash_of(lambda swarm: loader)  # noqa: B023


def test_the_seed_and_the_sampler_give_each_peer_other_batches() -> None:
    def with_seed(swarm: Swarm) -> Any:
        torch.manual_seed(swarm.seed)
        return DataLoader(ROWS, batch_size=10, shuffle=True)

    def with_sampler(swarm: Swarm) -> Any:
        return DataLoader(ROWS, batch_size=10, sampler=swarm.sampler(ROWS))

    assert len({hash_of(batches) for batches in (with_seed, with_sampler) * 2}) == 4


def test_the_sampler_gives_each_index_once_per_epoch_in_a_new_order() -> None:
    sampler = Swarm("link", net()).sampler(ROWS)
    first, second = list(sampler), list(sampler)
    assert first != second
    assert sorted(first) == sorted(second) == list(range(100))
