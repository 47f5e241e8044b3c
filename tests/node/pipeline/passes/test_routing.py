"""Greedy paths, and planned paths whose peers have left."""

from typing import Literal

import pytest

from node.pipeline.passes.routing import Holder, StageMap
from node.pipeline.planning.problem import is_order, orders
from protocol.run.manifest import PipelineSpec
from tests.node.pipeline.records import peer_id


def stages(*holders: tuple[int, float], num_stages: int = 4) -> StageMap:
    """A map of peers. Each holder is the stage of a peer and the seconds of its forward pass."""
    made = StageMap(num_stages=num_stages)
    made.update({peer_id(i): Holder(stage=stage, forward_s=seconds) for i, (stage, seconds) in enumerate(holders)})
    return made


def one_peer_per_stage(spec: PipelineSpec, *, without: int | None = None) -> StageMap:
    made = StageMap(num_stages=spec.stages, fixed_stages=spec.fixed_stages)
    made.update({peer_id(stage): Holder(stage=stage) for stage in range(spec.stages) if stage != without})
    return made


def test_greedy_paths_are_valid_and_over_time_visit_all_peers() -> None:
    known = stages(*((number % 4, 0.1) for number in range(8)))
    paths = [
        known.path(peer_id(0), order=[(0, 1, 2), (0, 1, 3), (0, 2, 3)][iteration % 3], seed=iteration)
        for iteration in range(60)
    ]
    assert all(path[0] == peer_id(0) and len(path) == 3 and known.is_path(path) for path in paths)
    assert {tuple(map(known.stage_of, path)) for path in paths} == {(0, 1, 2), (0, 1, 3), (0, 2, 3)}
    assert {peer for path in paths for peer in path[1:]} == {peer_id(number) for number in (1, 2, 3, 5, 6, 7)}
    again = []
    for _ in range(2):
        known.begin_iteration()
        again.append(known.path(peer_id(0), order=range(4), seed=1))
    assert again[0] == again[1]


@pytest.mark.parametrize(("num_stages", "fixed"), [(3, 1), (4, 2), (8, 5), (12, 8), (24, 16)])
def test_greedy_and_planned_paths_skip_only_late_stages_and_never_step_back(num_stages: int, fixed: int) -> None:
    spec = PipelineSpec(stages=num_stages, skipping="always", skip_ratio=0.25)
    drawn = set(map(tuple, spec.patterns[0]))
    allowed = orders(num_stages, spec.path_length, spec.fixed_stages)
    assert drawn <= set(allowed)
    assert all(order[:fixed] == tuple(range(fixed)) and list(order) == sorted(order) for order in allowed)
    assert {stage for order in allowed for stage in order} == set(range(num_stages))


@pytest.mark.parametrize(("num_stages", "skip_ratio"), [(4, 0.25), (12, 0.25), (12, 0.5), (16, 0.25), (32, 0.25)])
def test_greedy_paths_give_each_stage_its_share(num_stages: int, skip_ratio: float) -> None:
    spec = PipelineSpec(stages=num_stages, skipping="always", skip_ratio=skip_ratio)
    share = (spec.path_length - spec.fixed_stages) / (num_stages - spec.fixed_stages)
    assert share >= 0.25
    assert all(spec.visit_fraction(stage) == pytest.approx(share) for stage in range(spec.fixed_stages, num_stages))


def test_a_pipeline_is_complete_only_if_also_the_stages_that_may_be_skipped_have_peers() -> None:
    assert one_peer_per_stage(PipelineSpec(stages=4)).is_complete
    assert not any(one_peer_per_stage(PipelineSpec(stages=4), without=stage).is_complete for stage in (1, 2, 3))


def test_a_peer_that_leaves_can_be_replaced_until_the_iteration_ends() -> None:
    known = stages((0, 0.1), (1, 0.1), (1, 0.1), num_stages=2)
    known.update({peer_id(0): Holder(stage=0), peer_id(2): Holder(stage=1)})
    assert (known.replicas(peer_id(1)), known.is_path([peer_id(0), peer_id(1)])) == ([peer_id(2)], True)
    known.begin_iteration()
    assert (known.replicas(peer_id(1)), known.is_path([peer_id(0), peer_id(1)])) == ([], False)


def test_a_path_through_all_stages_visits_them_in_order() -> None:
    known = stages(*((number % 4, 0.1) for number in range(8)))
    assert {tuple(map(known.stage_of, known.path(peer_id(0), order=range(4), seed=n))) for n in range(100)} == {
        (0, 1, 2, 3)
    }


@pytest.mark.parametrize("skipping", ["slow", "always"])
@pytest.mark.parametrize("skip_ratio", [0.0, 0.25, 0.33, 0.5])
def test_all_patterns_are_valid_and_train_every_stage(skipping: Literal["slow", "always"], skip_ratio: float) -> None:
    for num_stages in range(2, 65):
        spec = PipelineSpec(stages=num_stages, skipping=skipping, skip_ratio=skip_ratio)
        for pattern in spec.patterns:
            assert all(is_order(order, num_stages, spec.fixed_stages) for order in pattern)
            assert set().union(*pattern) == set(range(num_stages))


@pytest.mark.parametrize(("claimed_s", "fraction"), [(1.0, 6), (1e-300, 8)])
def test_faster_peers_get_more_microbatches_but_an_impossible_speed_does_not_attract_all(
    claimed_s: float, fraction: int
) -> None:
    known = stages((0, 1.0), (1, claimed_s), (1, 3.0), num_stages=2)
    given = [known.path(peer_id(0), order=range(4), seed=number)[1] for number in range(8)]
    assert given.count(peer_id(1)) == fraction
    more = [known.path(peer_id(0), order=range(4), seed=number)[1] for number in range(200)]
    assert peer_id(2) in more


def test_paths_skip_stages_without_a_peer() -> None:
    known = stages((0, 0.0), (3, 0.0))
    assert known.path(peer_id(0), order=range(4), seed=1) == [peer_id(0), peer_id(1)]


def test_a_new_peer_is_chosen_only_if_its_stage_has_no_other() -> None:
    known = StageMap(num_stages=2)
    new = Holder(stage=1, forward_s=0.1, is_new=True)
    others = {peer_id(0): Holder(stage=0), peer_id(1): Holder(stage=1, forward_s=9.0)}
    known.update(others | {peer_id(2): new})
    assert known.path(peer_id(0), order=range(4), seed=1) == [peer_id(0), peer_id(1)]
    known.update({peer_id(0): Holder(stage=0), peer_id(2): new})
    assert known.path(peer_id(0), order=range(4), seed=1) == [peer_id(0), peer_id(2)]


def test_a_planned_path_is_followed_only_if_it_is_valid_and_its_peers_are_there() -> None:
    known = stages((0, 0.1), (1, 0.1), (2, 9.0), (2, 0.1), num_stages=3)
    for planned, last in ((0, 1, 2), 2), ((0, 1, 9), 3), ((0, 2, 1), 3), ((0,), 3):
        assert known.path(peer_id(0), order=range(4), seed=0, planned=[*map(peer_id, planned)]) == [
            *map(peer_id, (0, 1, last))
        ]


def test_a_path_that_steps_back_is_refused() -> None:
    known = stages((0, 0.1), (1, 0.1), (2, 0.1))
    assert known.is_path([peer_id(0), peer_id(1), peer_id(2)])
    assert not known.is_path([peer_id(0), peer_id(2), peer_id(1)])
