"""Which machine gets which stages. A machine is written as (stages that fit, speed), and a placement as {"a": "012"}."""

from collections.abc import Mapping, Sequence

from node.pipeline.planning.placement import Holdings, PlacementProblem
from protocol.run.kinds import manifest_from_fields
from protocol.run.records import MachineNote
from tests.node.virtual_swarm import Room
from tests.protocol.samples import manifest


def problem_of(
    num_stages: int, saved: Mapping[str, Sequence[int]] = {}, /, **machines: tuple[int, float]
) -> PlacementProblem:
    """Each stage has one layer and is never skipped. The head is small, so all stages are about equally much work.
    `saved` has the stages of which some machines have checkpoints."""
    model = manifest().decoder.model_copy(
        update={"num_layers": num_stages, "hidden_size": 512, "intermediate_size": 8192}
    )
    changes = {"kind": "stages", "model": model, "pipeline": {"stages": num_stages, "skip_ratio": 0.0}}
    run = manifest_from_fields(manifest().model_dump(exclude_none=True) | changes)
    offers = {
        name: MachineNote(memory=Room(room).memory(run.stages), flops=1e9 * speed, saved=[*saved.get(name, ())])
        for name, (room, speed) in machines.items()
    }
    return PlacementProblem(run, offers)


def kept(problem: PlacementProblem, **earlier: str) -> Holdings:
    return problem.kept({name: [*map(int, stages)] for name, stages in earlier.items()})


def written(held: Holdings | None) -> dict[str, str]:
    assert held is not None
    return {name: "".join(map(str, sorted(stages))) for name, stages in sorted(held.items())}


def counts(held: Holdings | None) -> list[int]:
    return [*map(len, written(held).values())]


def test_machines_get_consecutive_stages_as_their_memory_allows() -> None:
    problem = problem_of(6, a=(1, 9.0), b=(3, 1.0), c=(2, 1.0))
    held = problem.completed(kept(problem))
    assert counts(held) == [1, 3, 2]
    assert all(stages in "012345" for stages in written(held).values())


def test_with_enough_memory_the_stages_follow_the_speeds() -> None:
    problem = problem_of(6, a=(6, 1.0), b=(6, 3.0), c=(6, 2.0))
    assert counts(problem.completed(kept(problem))) == [1, 3, 2]


def test_no_stage_is_placed_unless_all_fit() -> None:
    problem = problem_of(6, a=(2, 1.0), b=(3, 1.0))
    assert problem.completed(kept(problem)) is None
    assert problem.completed(kept(problem, a="01", b="23", gone="45")) is None


def test_the_others_keep_their_stages_and_take_over_those_that_they_have_backed_up() -> None:
    before = problem_of(6, a=(3, 1.0), b=(3, 1.0), c=(3, 1.0))
    held = kept(before, a="01", b="23", c="45")
    backups = {name: before.backups(held, name) for name in held}
    assert sorted(stage for stages in backups.values() for stage in stages) == list(range(6))
    for leaving in held:
        problem = problem_of(6, **dict.fromkeys(held.keys() - {leaving}, (3, 1.0)))
        after = problem.completed(kept(problem, **written(held)))
        assert after == {name: held[name] | (backups[name] & held[leaving]) for name in held if name != leaving}


def test_each_stage_has_a_backup_elsewhere_even_if_no_machine_could_take_it_over() -> None:
    problem = problem_of(4, a=(2, 1.0), b=(2, 1.0))
    held = kept(problem, a="01", b="23")
    assert [problem.backups(held, name) for name in "ab"] == [{2, 3}, {0, 1}]


def test_a_stage_goes_to_the_machine_that_has_its_weights() -> None:
    problem = problem_of(3, {"b": [2]}, a=(2, 5.0), b=(2, 1.0))
    assert written(problem.completed(kept(problem, a="0", b="1", gone="2"))) == {"a": "0", "b": "12"}
    assert written(kept(problem, a="01")) == {"a": "01", "b": "2"}, "a machine that returns"


def test_a_newcomer_relieves_the_busiest_machine() -> None:
    problem = problem_of(6, a=(6, 1.0), b=(6, 1.0), new=(6, 1.0))
    after = written(problem.relieved(kept(problem, a="01", b="2345")))
    assert after["a"] == "01"
    assert {after["b"], after["new"]} == {"23", "45"}


def test_stages_stay_where_they_are_if_a_move_gains_little() -> None:
    problem = problem_of(4, a=(4, 1.0), b=(4, 1.7))
    held = kept(problem, a="01", b="23")
    assert counts(problem.completed(kept(problem))) == [1, 3]
    assert problem.relieved(held) == held


def test_a_spare_machine_becomes_a_replica_of_the_slowest_stage() -> None:
    problem = problem_of(2, a=(1, 2.0), b=(1, 1.0), new=(1, 1.0))
    assert written(problem.relieved(kept(problem, a="0", b="1"))) == {"a": "0", "b": "1", "new": "1"}


def test_a_replica_moves_to_a_stage_that_has_lost_its_machine() -> None:
    problem = problem_of(2, a=(1, 1.0), b=(1, 1.0))
    assert sorted(written(problem.completed(kept(problem, a="0", b="0", gone="1"))).values()) == ["0", "1"]
