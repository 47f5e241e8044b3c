"""Plans for the paths of microbatches: made from the records of the peers, signed, and followed if they are good.

Also the command `llm-node plan`.
"""

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import pytest
from typer.testing import CliRunner, Result

from node.cli.app import app
from node.events.log import EventLog
from node.pipeline.planning.live_planner import (
    PLAN_ITERATIONS,
    LivePlanner,
    PlanBook,
    PlanDocument,
    is_slow,
    live_case,
    planners,
)
from node.pipeline.planning.planner import MAX_FACTOR, construct, make_plan, transfer_factor, with_slower_links
from node.pipeline.planning.problem import Case, Plan
from node.pipeline.planning.simulate import expected_s
from node.pipeline.routing import tail_of
from protocol.directory import LinkNote, PeerRecord
from protocol.errors import ProtocolError, UserError
from protocol.identity import PeerId
from protocol.manifest import PipelineSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport, run_virtual
from tests.node.pipeline.stages import (
    RUN,
    case_fields,
    drawn_case,
    identity,
    peer_id,
    record,
    staged_manifest,
    violations,
)
from tests.node.virtual_swarm import VirtualCompute

SPEC = PipelineSpec(stages=4, skip_ratio=0.25, microbatches=3, slots=3)
PAYLOAD = 100_000


def link(peer: int, latency_s: float, bytes_per_s: float) -> LinkNote:
    return LinkNote(peer=tail_of(peer_id(peer)), latency_s=latency_s, bytes_per_s=bytes_per_s)


def records(**changes: dict[str, Any]) -> dict[PeerId, PeerRecord]:
    """Records of eight peers in four stages. Links between peers with odd and with even numbers are slow.

    Args:
        changes: other fields of some records, such as `p3={"forward_s": 1.0}`.
    """
    found = {}
    for number in range(8):
        near, far = (0.01, 1e7), (0.2, 1e5)
        links = [link(n, *(near if n % 2 == number % 2 else far)) for n in range(8) if n != number]
        fields = {"forward_s": 0.1, "backward_s": 0.3, "loss_s": 0.05, "links": links} | changes.get(f"p{number}", {})
        found[peer_id(number)] = record(number, number // 2, **fields)
    return found


def problem(**changes: dict[str, Any]) -> tuple[Case, list[PeerId]]:
    found = live_case(records(**changes), spec=SPEC, payload_bytes=PAYLOAD)
    assert found is not None
    return found


def document(*paths: tuple[int, ...], planner: int = 0, **changes: Any) -> PlanDocument:
    """A plan by peer `planner` in which the microbatches take these paths."""
    members = sorted(map(peer_id, range(8)))
    fields = {
        "run": RUN,
        "number": 3,
        "planner": peer_id(planner),
        "members": members,
        "stages": [next(n // 2 for n in range(8) if peer_id(n) == peer) for peer in members],
        "paths": [[members.index(peer_id(number)) for number in path] for path in paths],
        "iteration_s": 1.0,
    }
    return PlanDocument.model_validate(fields | changes)


GOOD = ((0, 2, 4), (1, 3, 5), (0, 2, 6), (1, 3, 7), (0, 4, 6), (1, 5, 7))
BAD = ((0, 3, 4), (0, 3, 4), (0, 3, 4), (1, 2, 5), (1, 2, 5), (1, 2, 5))
"""The paths of two plans. GOOD uses only fast links, BAD only slow ones."""

# ---- the planning problem


def test_the_planner_does_not_import_torch() -> None:
    """Each plan is made in a new process, for which importing torch would take seconds and much memory."""
    code = "import sys, node.machine.compute, node.pipeline.planning.planner; sys.exit('torch' in sys.modules)"
    assert subprocess.run([sys.executable, "-c", code]).returncode == 0


def test_the_planning_problem_has_the_speeds_in_the_records() -> None:
    case, members = problem()
    origin, near, far = (members.index(peer_id(number)) for number in (0, 2, 3))
    assert case.link_s[origin][near] == pytest.approx(0.01 + PAYLOAD / 1e7)
    assert case.link_s[origin][far] == case.link_s[far][origin] == pytest.approx(0.2 + PAYLOAD / 1e5)
    assert case.uplink_s[origin] == pytest.approx(PAYLOAD / 1e7)
    assert (case.backward_multiplier, case.loss_multiplier) == pytest.approx((3.0, 0.5))
    assert [{members[node] for node in stage} for stage in case.partition or ()] == [
        {peer_id(2 * stage), peer_id(2 * stage + 1)} for stage in range(4)
    ]


def test_missing_measurements_are_replaced_by_typical_values() -> None:
    silent: dict[str, Any] = {"forward_s": 0.0, "backward_s": 0.0, "links": []}
    case, _ = problem(**{f"p{number}": silent for number in range(8) if number != 2})
    assert set(case.forward_s) == {0.1}
    assert all(case.link_s[a][b] > 0.0 for a in range(8) for b in range(8) if a != b)
    problem(**{f"p{number}": silent for number in range(8)})
    lost = {peer: each for peer, each in records().items() if each.stage != 2}
    assert live_case(lost, spec=SPEC, payload_bytes=PAYLOAD) is None


@pytest.mark.parametrize(
    "lie", [{"forward_s": 5e-324}, {"forward_s": 1e6, "backward_s": 5e-324}, {"links": [link(0, 5e-324, 1e-303)]}]
)
def test_impossible_measurements_in_a_record_do_not_prevent_a_plan(lie: dict[str, Any]) -> None:
    case, _ = problem(p2=lie)
    assert violations(case, construct(case)) == []


def test_one_peer_with_false_measurements_cannot_make_all_uplinks_look_fast() -> None:
    false = {"links": [link(other, 0.01, 1e12) for other in range(8) if other != 6]}
    (honest, members), (misled, _) = problem(), problem(p6=false)
    others = [node for node, peer in enumerate(members) if peer != peer_id(6)]
    assert all(misled.uplink_s[node] > 0.2 * honest.uplink_s[node] for node in others)


def test_a_plan_is_valid_and_avoids_slow_links() -> None:
    case, members = problem()
    plan, iteration_s = make_plan(case, None, seed=1)
    assert violations(case, plan) == []
    assert iteration_s == expected_s(case, plan)
    half = {members.index(peer_id(number)): number % 2 for number in range(8)}
    assert all(len({half[node] for node in path}) == 1 for path in plan.paths)


@pytest.mark.parametrize("factor", [0.8, 1.0, 1.15, 1.45])
@pytest.mark.parametrize("seed", range(4))
def test_the_real_speed_of_transfers_is_estimated_from_the_length_of_iterations(seed: int, factor: float) -> None:
    case = drawn_case(seed, spread=0.25, uplink_s=[0.4], downlink_s=[0.3])
    plans = [construct(case, seed=number) for number in range(3)]
    ran = [(case, plan, expected_s(with_slower_links(case, factor), plan)) for plan in plans]
    found = transfer_factor(ran)
    predicted_s = sum(expected_s(with_slower_links(case, found), plan) for plan in plans)
    assert predicted_s == pytest.approx(sum(seconds for *_, seconds in ran), rel=0.02)


def test_the_estimated_slowdown_of_transfers_is_limited() -> None:
    case = drawn_case(1)
    assert transfer_factor([]) == 1.0
    assert transfer_factor([(case, construct(case), 1e6)]) == MAX_FACTOR
    free = drawn_case(2, link_s=[[0.0] * len(drawn_case(2).link_s)] * len(drawn_case(2).link_s))
    assert transfer_factor([(free, construct(free), 1e6)]) == 1.0


# ---- signed plans


def test_a_signed_plan_can_be_read_again() -> None:
    made = document(*GOOD)
    back = PlanDocument.read(made.sign(identity(0)), run=RUN, spec=SPEC)
    assert back == made
    assert [[*each.values()] for each in back.paths_from(peer_id(0))] == [
        [*map(peer_id, path[1:])] for path in GOOD[::2]
    ]
    case, members = problem()
    assert violations(case, made.in_case(case, members)) == []


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"paths": [[0] * 3] * 6}, "against the rules"),
        ({"paths": [*document(*GOOD).paths[:-1], [0, 99, 1]]}, "against the rules"),
        ({"paths": [path[:2] for path in document(*GOOD).paths]}, "against the rules"),
        ({"paths": document(*GOOD[1:]).paths}, "too many or too few"),
        ({"paths": document(*GOOD, GOOD[0]).paths}, "too many or too few"),
        ({"stages": [0] * 8}, "against the rules"),
        ({"stages": [*document(*GOOD).stages, 1]}, "not in order"),
        ({"members": document(*GOOD).members[::-1]}, "not in order"),
        ({"run": "0" * 64}, "another run"),
        ({"planner": 2}, "not signed by"),
    ],
)
def test_an_invalid_plan_is_refused(changes: dict[str, Any], reason: str) -> None:
    data = document(*GOOD, **changes).sign(identity(0))
    with pytest.raises(ProtocolError, match=reason):
        PlanDocument.read(data, run=RUN, spec=SPEC)


def test_a_damaged_plan_is_refused() -> None:
    data = document(*GOOD).sign(identity(0))
    for changed in (data[:-1] + bytes([data[-1] ^ 1]), data[:40], b""):
        with pytest.raises(ProtocolError):
            PlanDocument.read(changed, run=RUN, spec=SPEC)


def test_planners_take_turns_and_all_peers_determine_the_same_one() -> None:
    members = [peer_id(number) for number in range(20)]
    turns = [planners(members, run=RUN, number=number)[0] for number in range(200)]
    assert len(set(turns)) > 15
    assert planners(members, run=RUN, number=7) == planners(members[::-1], run=RUN, number=7)


LIES = {"p6": {"links": [link(7, 60.0, 1e5)]}, "p7": {"links": records()[peer_id(7)].links[:6]}}
"""With this false latency, every iteration would seem to take a minute, so that even a bad plan would look normal."""


@pytest.mark.parametrize("lies", [{}, LIES], ids=["honest records", "a false latency"])
def test_a_slow_plan_is_recognised(lies: dict[str, Any]) -> None:
    case, members = problem(**lies)
    assert lies or not is_slow(document(*GOOD), case, members)
    assert is_slow(document(*BAD), case, members)
    without_one = [peer for peer in records(**lies) if peer != peer_id(7)]
    smaller = live_case({peer: records(**lies)[peer] for peer in without_one}, spec=SPEC, payload_bytes=PAYLOAD)
    assert smaller is not None
    assert is_slow(document(*BAD), *smaller), "a plan with a peer that has left must be compared too"


def test_peers_follow_good_plans_and_refuse_slow_ones_and_those_of_a_wrong_planner() -> None:
    """The bootstrap node (payload_bytes 0) stores slow plans too, because it does not follow any."""
    manifest = staged_manifest(4, microbatches=3, skip_ratio=0.25)
    run = manifest.run_id
    drawn = planners(records(), run=run, number=3)
    good, other = (next(n for n in range(8) if (peer_id(n) in drawn) == is_drawn) for is_drawn in (True, False))

    async def fetched(paths: tuple[tuple[int, ...], ...], planner: int, payload_bytes: int, at_most: int) -> list[Any]:
        network, events, recorded = MemoryNetwork(), EventLog(), list[Any]()
        events.listen(lambda event, fields: recorded.append(fields.get("reason", event)))
        async with MemoryTransport(network, peer_id(20)) as own, MemoryTransport(network, peer_id(0)) as donor:
            theirs = PlanBook(manifest, payload_bytes=0, transport=donor, events=EventLog())
            plan = document(*paths, planner=planner, run=run)
            theirs.keep(plan, plan.sign(identity(planner)))
            book = PlanBook(manifest, payload_bytes=payload_bytes, transport=own, events=events)
            for _ in range(2):
                await book.fetch(records(p0={"plan": 3}), at_most=at_most)
        return recorded

    assert run_virtual(fetched(GOOD, good, PAYLOAD, 3)) == ["plan"]
    assert run_virtual(fetched(BAD, good, PAYLOAD, 3)) == ["it is slower than a plan made without a search"]
    assert run_virtual(fetched(BAD, good, 0, 3)) == ["plan"]
    assert run_virtual(fetched(GOOD, other, PAYLOAD, 3)) == ["its planner was not drawn"]
    assert run_virtual(fetched(GOOD, good, PAYLOAD, 2)) == []


class WatchingCompute(VirtualCompute):
    """Records the iteration time that is passed to each search for a plan, and lets the search fail."""

    def __init__(self) -> None:
        super().__init__(seconds_per_call=0.0)
        self.took_s: list[float | None] = []

    async def run_in_process(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        self.took_s.append(kwargs["took_s"])
        raise TimeoutError


@pytest.mark.parametrize(("followed", "took_s"), [((1, 1), 5.0), ((1, 0), None)])
def test_the_length_of_iterations_counts_only_if_all_origins_follow_the_plan(
    followed: tuple[int, int], took_s: float | None
) -> None:
    manifest = staged_manifest(4)
    plans = dict(zip(("p0", "p1"), ({"plan": number} for number in followed), strict=True))
    drawn = planners(records(), run=manifest.run_id, number=2)[0]
    own = next(identity(number) for number in range(8) if peer_id(number) == drawn)
    compute, transport = WatchingCompute(), MemoryTransport(MemoryNetwork(), own.peer_id)
    session: Any = SimpleNamespace(manifest=manifest, identity=own, compute=compute, events=EventLog())
    session.service = SimpleNamespace(transport=transport)
    planner = LivePlanner(session, payload_bytes=PAYLOAD, judges=False)
    planner.keep(document(*GOOD, number=1), b"")
    for seconds in (4.0, 5.0, 60.0):
        planner.note_iteration(1, seconds)
    run_virtual(planner.look(records(**plans), 2 * PLAN_ITERATIONS - 1))
    assert compute.took_s == [took_s]


# ---- `llm-node plan`


def run_plan(folder: Path, fields: Any, *options: str) -> Result:
    """Run `llm-node plan` in this process."""
    (folder / "case.json").write_text(fields if isinstance(fields, str) else json.dumps(fields))
    with mock.patch("os.cpu_count", return_value=1):
        return CliRunner().invoke(app, ["plan", str(folder / "case.json"), "--seconds", "0.3", *options])


def test_the_command_prints_a_table_and_writes_the_plan_and_a_chart(tmp_path: Path) -> None:
    out, picture = tmp_path / "plan.json", tmp_path / "plan.svg"
    result = run_plan(tmp_path, case_fields(1), "--out", str(out), "--gantt", str(picture))
    assert result.exit_code == 0, result.output
    assert "bound with this partition" in result.output
    written = json.loads(out.read_text())
    paths = tuple(tuple(each["path"]) for each in written["microbatches"])
    assert violations(drawn_case(1), Plan(tuple(map(tuple, written["partition"])), paths)) == []
    assert picture.read_text().startswith("<?xml")
    answer = json.loads(run_plan(tmp_path, case_fields(1), "--json", "--full").output)
    assert answer["iteration_s"] >= answer["bound_s"] > 0
    assert all(len(each["path"]) == len(answer["plan"]["partition"]) for each in answer["plan"]["microbatches"])


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ("[", "is not JSON; a case is an object with"),
        ("3", "Input should be"),
        (case_fields(1, path_length=9), "path_length must not exceed the number of stages"),
        (case_fields(1, stage_sizes=[1, 1]), "add up to num_nodes"),
        (case_fields(1, forward_s=[1.0]), "forward_s must have a number for each"),
        (case_fields(1, link_s=[[1.0]]), "link_s must be"),
        (case_fields(1, slots_per_node=0), "slots_per_node.0: Input should be greater than 0; correct it"),
        (case_fields(1, slots_per_node=[]), "slots_per_node must not be empty"),
        (case_fields(1, slots_per_node=[1, 2]), "slots_per_node has 2 entries"),
        (case_fields(1, uplink_s=1), "uplink_s"),
        (case_fields(1, partition=[[0]]), "partition must contain every node exactly once"),
        (case_fields(1, backward_multiplier=float("nan")), "finite"),
        (case_fields(1, max_visits=1), "raise max_visits"),
        (case_fields(1, num_nodes=10**9), "less than or equal to 4096"),
    ],
)
def test_an_invalid_case_file_is_refused_in_one_line(tmp_path: Path, fields: Any, reason: str) -> None:
    result = run_plan(tmp_path, fields)
    assert isinstance(result.exception, UserError)
    assert reason in str(result.exception)
    assert "\n" not in str(result.exception)


def test_wrong_options_are_refused_in_one_line(tmp_path: Path) -> None:
    assert "must end with .svg or .png" in str(run_plan(tmp_path, case_fields(1), "--gantt", "a.pdf").exception)
    with mock.patch("importlib.util.find_spec", return_value=None):
        assert "install matplotlib" in str(run_plan(tmp_path, case_fields(1), "--gantt", "a.svg").exception)
    nowhere = str(tmp_path / "no" / "plan.json")
    assert "its folder does not exist" in str(run_plan(tmp_path, case_fields(1), "--out", nowhere).exception)
    live = ["plan", "--peer", "/ip4/127.0.0.1/tcp/1"]
    for arguments, reason in (
        (["plan"], "give a case file to plan, or --peer"),
        ([*live, str(tmp_path / "case.json")], "give a case file to plan, or --peer"),
        (["plan", str(tmp_path / "none.json")], "No such file"),
        *(([*live, *option], "are for case files") for option in (["--full"], ["--out", "a"], ["--gantt", "a.svg"])),
    ):
        result = CliRunner().invoke(app, arguments)
        assert isinstance(result.exception, UserError)
        assert reason in str(result.exception)
