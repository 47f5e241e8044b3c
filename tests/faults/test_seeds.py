"""The first random stories. `python -m tests.benchmarks.faults` plays many more."""

import pytest

from tests.faults.generator import story_of
from tests.faults.playing import Players, players
from tests.faults.shrinking import shrink
from tests.faults.story import Story

NUM_SEEDS = 24


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(NUM_SEEDS))
def test_a_random_story_keeps_all_invariants(pool: Players, seed: int) -> None:
    played = pool.play(story_of(seed))
    assert not played.violations, "\n".join([str(story_of(seed)), *played.trace])


@pytest.mark.slow
def test_a_story_repeats_exactly_in_another_process(pool: Players) -> None:
    with players() as other:
        assert other.play(story_of(1)).trace == pool.play(story_of(1)).trace


def test_shrinking_keeps_only_what_the_failure_needs() -> None:
    story = story_of(1)
    story = story.model_copy(update={"actions": [("kill", "a"), *story.actions, ("heal",)]})
    shortest = shrink(story, fails=lambda shorter: ("kill", "a") in shorter.actions and ("heal",) in shorter.actions)
    assert shortest.actions == [("kill", "a"), ("heal",)]
    assert list(shortest.peers) == ["a"]
    assert Story.model_validate_json(shortest.model_dump_json()) == shortest
