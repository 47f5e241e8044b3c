"""Greedy paths, and planned paths whose peers have left."""

from collections import Counter

import pytest

from node.pipeline.passes.routing import Holder, StageMap
from node.pipeline.planning.problem import is_order, orders
from protocol.run.manifest import PipelineSpec
from tests.node.pipeline.records import peer_id


def stages(*holders: tuple[int, float], num_stages: int = 4, path_length: int = 3) -> StageMap:
    """A map of peers. Each holder is the stage of a peer and the seconds of its forward pass."""
    made = StageMap(num_stages=num_stages, path_length=path_length)
    made.update({peer_id(i): Holder(stage=stage, forward_s=seconds) for i, (stage, seconds) in enumerate(holders)})
    return made


def one_peer_per_stage(spec: PipelineSpec, *, without: int | None = None) -> StageMap:
    made = StageMap(num_stages=spec.stages, path_length=spec.path_length, fixed_stages=spec.fixed_stages)
    made.update({peer_id(stage): Holder(stage=stage) for stage in range(spec.stages) if stage != without})
    return made


def test_greedy_paths_are_valid_and_over_time_visit_all_peers() -> None:
    known = stages(*((number % 4, 0.1) for number in range(8)))
    paths = [known.path(peer_id(0), number=iteration) for iteration in range(60)]
    assert all(path[0] == peer_id(0) and len(path) == 3 and known.is_path(path) for path in paths)
    assert {tuple(map(known.stage_of, path)) for path in paths} == {(0, 1, 2), (0, 1, 3), (0, 2, 3)}
    assert {peer for path in paths for peer in path[1:]} == {peer_id(number) for number in (1, 2, 3, 5, 6, 7)}
    again = []
    for _ in range(2):
        known.begin_iteration()
        again.append(known.path(peer_id(0), number=1))
    assert again[0] == again[1]


@pytest.mark.parametrize(("num_stages", "fixed"), [(3, 1), (4, 2), (8, 5), (12, 8), (24, 16)])
def test_greedy_and_planned_paths_skip_only_late_stages_and_never_step_back(num_stages: int, fixed: int) -> None:
    spec = PipelineSpec(stages=num_stages)
    known = one_peer_per_stage(spec)
    drawn = {tuple(map(known.stage_of, known.path(peer_id(0), number=number))) for number in range(300)}
    allowed = orders(num_stages, spec.path_length, spec.fixed_stages)
    assert drawn <= set(allowed)
    assert all(order[:fixed] == tuple(range(fixed)) and list(order) == sorted(order) for order in allowed)
    assert {stage for order in allowed for stage in order} == set(range(num_stages))


@pytest.mark.parametrize(("num_stages", "skip_ratio"), [(4, 0.25), (12, 0.25), (12, 0.5), (16, 0.25), (32, 0.25)])
def test_greedy_paths_give_each_stage_its_share(num_stages: int, skip_ratio: float) -> None:
    spec = PipelineSpec(stages=num_stages, skip_ratio=skip_ratio)
    known = one_peer_per_stage(spec)
    visits = Counter(peer for number in range(600) for peer in known.path(peer_id(0), number=number))
    fractions = [visits[peer_id(stage)] / 600 for stage in range(num_stages)]
    assert fractions == pytest.approx([spec.visit_fraction(stage) for stage in range(num_stages)], abs=0.005)


def test_a_pipeline_is_complete_only_if_also_the_stages_that_may_be_skipped_have_peers() -> None:
    assert one_peer_per_stage(PipelineSpec(stages=4)).is_complete
    assert not any(one_peer_per_stage(PipelineSpec(stages=4), without=stage).is_complete for stage in (1, 2, 3))


def test_a_peer_that_leaves_can_be_replaced_until_the_iteration_ends() -> None:
    known = stages((0, 0.1), (1, 0.1), (1, 0.1), num_stages=2, path_length=2)
    known.update({peer_id(0): Holder(stage=0), peer_id(2): Holder(stage=1)})
    assert (known.replicas(peer_id(1)), known.is_path([peer_id(0), peer_id(1)])) == ([peer_id(2)], True)
    known.begin_iteration()
    assert (known.replicas(peer_id(1)), known.is_path([peer_id(0), peer_id(1)])) == ([], False)


def test_a_path_through_all_stages_visits_them_in_order() -> None:
    known = stages(*((number % 4, 0.1) for number in range(8)), path_length=4)
    assert {tuple(map(known.stage_of, known.path(peer_id(0), number=n))) for n in range(100)} == {(0, 1, 2, 3)}


def test_valid_paths_are_found_in_a_pipeline_of_64_stages() -> None:
    long = stages(*((number, 0.0) for number in range(64)), num_stages=64, path_length=48)
    for number in range(20):
        path = long.path(peer_id(0), number=number)
        assert is_order([long.stage_of(peer) or 0 for peer in path], 64)


@pytest.mark.parametrize(("claimed_s", "fraction"), [(1.0, 6), (1e-300, 8)])
def test_faster_peers_get_more_microbatches_but_an_impossible_speed_does_not_attract_all(
    claimed_s: float, fraction: int
) -> None:
    known = stages((0, 1.0), (1, claimed_s), (1, 3.0), num_stages=2, path_length=2)
    given = [known.path(peer_id(0), number=number)[1] for number in range(8)]
    assert given.count(peer_id(1)) == fraction
    more = [known.path(peer_id(0), number=number)[1] for number in range(200)]
    assert peer_id(2) in more


def test_paths_skip_stages_without_a_peer() -> None:
    known = stages((0, 0.0), (3, 0.0))
    assert known.path(peer_id(0), number=1) == [peer_id(0), peer_id(1)]


def test_a_new_peer_is_chosen_only_if_its_stage_has_no_other() -> None:
    known = StageMap(num_stages=2, path_length=2)
    new = Holder(stage=1, forward_s=0.1, is_new=True)
    others = {peer_id(0): Holder(stage=0), peer_id(1): Holder(stage=1, forward_s=9.0)}
    known.update(others | {peer_id(2): new})
    assert known.path(peer_id(0), number=1) == [peer_id(0), peer_id(1)]
    known.update({peer_id(0): Holder(stage=0), peer_id(2): new})
    assert known.path(peer_id(0), number=1) == [peer_id(0), peer_id(2)]


def test_a_planned_path_is_followed_only_if_it_is_valid_and_its_peers_are_there() -> None:
    known = stages((0, 0.1), (1, 0.1), (2, 9.0), (2, 0.1), num_stages=3)
    for planned, last in ((0, 1, 2), 2), ((0, 1, 9), 3), ((0, 2, 1), 3), ((0, 2), 3):
        assert known.path(peer_id(0), number=0, planned=[*map(peer_id, planned)]) == [*map(peer_id, (0, 1, last))]


def test_a_path_that_steps_back_is_refused() -> None:
    known = stages((0, 0.1), (1, 0.1), (2, 0.1))
    assert known.is_path([peer_id(0), peer_id(1), peer_id(2)])
    assert not known.is_path([peer_id(0), peer_id(2), peer_id(1)])
