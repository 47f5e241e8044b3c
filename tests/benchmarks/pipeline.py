"""Do stages work on the machines that friends have? Runs the real `train --stages` and `join`.

This needs root and two idle cores. Each machine is a network namespace with a link of 4 to 50 Mbit/s, without added latency.
The organiser's machine also runs the bootstrap node. Losses are those of exported models, in bits per byte of held-out text.

    unequal      three machines with memory limits of 2 : 1 : 1 train six stages: `within_memory`, `loss_over_single`
    takeover     one of three machines is killed: `seconds` until the next step, and `lost_steps` of each of its stages
    skipping     default against none, 12 stages on four machines: `speedup` to the same loss, for the worst order of joining
    restart      all stop with Ctrl-C before the first backup, and one returns late: `lost_steps` of the worst stage
    two_stages   a core each on the loopback interface, against one peer on one core: `speedup`
    real         full fine-tuning of SmolLM2-135M on three machines, with the memory that `train` asks for: `accuracy`
    week         needs no root: Llama 8B with nightly stops, in virtual time (pipeline_runs/week.py):
                 `ends`, `lost_fraction` of its steps, and its speed as a fraction `of_uplink_limit`

The function of each row explains it. The nodes' output and events stay in build/pipeline.
"""

import contextlib
import os
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import psutil
import torch

from model.formats.checkpoint import load_newest
from model.training.flat_parameters import FlatParameters
from model.training.initial_model import initial_model
from node.storage.home import kept_manifest
from tests import ROOT
from tests.benchmarks.clock_runs.commands import Command
from tests.benchmarks.clock_runs.losses import judge_text, read_passages
from tests.benchmarks.harness import arguments_for, cost_of_loss, finish
from tests.benchmarks.methods_runs.texts import short_documents, write_text
from tests.benchmarks.pipeline_runs.machines import STARTING_S, MachineGroup, held_stages, machine_group
from tests.benchmarks.pipeline_runs.real_model import fine_tune_as_advised
from tests.benchmarks.pipeline_runs.settings import StagedRunSettings, fixed_batch
from tests.benchmarks.pipeline_runs.week import play_week
from tests.benchmarks.results import Figures, Results
from tests.benchmarks.size_runs.meter import MachineMeter, process_trees, tokens_per_s
from tests.net.namespaces import obstacle

LOGS = ROOT / "build" / "pipeline"
RATES_MBIT = (50, 25, 10)
ROOM_BY_MBIT = {20: 4, 10: 4, 6: 2, 4: 2}
"""The machines of `skipping`: the rate of each link, and the number of stages that fit."""
SMALL_BATCHES = {**fixed_batch(6, sequences=1), "pipeline.skip_ratio": 0}
LINK_BOUND = {
    **fixed_batch(8, sequences=3),
    "sync.uplink_mbit": min(ROOM_BY_MBIT),
    "model.num_layers": 12,
    "model.vocab_size": 512,
    "model.hidden_size": 64,
    "model.intermediate_size": 64,
    "model.num_heads": 2,
    "model.num_kv_heads": 1,
    "pipeline.codec": "bf16",
}
"""Changes to `1m`, so that four machines on two cores wait for their links, as GPUs do with a large model."""
UNEQUAL_STEPS = 40
SKIPPING_STEPS = 32
ENDLESS_STEPS = 500
"""The length of a run that is stopped after its measurement."""
MEASURED_S = 60.0
"""One round, so that the work at the end of a round is included."""
BEFORE_RESTART_S = 90.0
LATE_S = 60.0
"""Less than the training before the restart, since a takeover is right once waiting has cost more than that."""
STAGE_MOVE_S = 240.0
TRAINING_S = 600.0


@dataclass(frozen=True)
class RowFolders:
    """`data` has the folders train and heldout."""

    data: Path
    logs: Path


def start_run(
    group: MachineGroup,
    options: Sequence[str],
    *,
    data: Path,
    limits_bytes: Sequence[int] = (0,),
    cores: Sequence[int] = (),
    meters: Sequence[MachineMeter] = (),
) -> None:
    """Start a machine for each memory limit, unless it runs: first `train`, and each `join` when the link is printed."""
    arguments = ["train", "--share-secrets", *options, f"--data={data / 'train'}", f"--heldout={data / 'heldout'}"]
    arguments += ["--output=model", "--http=127.0.0.1:0"]
    for host, limit_bytes in list(enumerate(limits_bytes))[len(group.commands) :]:
        name = f"friend-{host}" if host else "organiser"
        if host:
            arguments = ["join", f"--peer={group.link()}", f"--name={name}"]
        machine = "--device=cpu", "--threads=1", f"--memory={limit_bytes / 2**30}"
        command = group.start(name, *arguments, *machine, host=host, core=cores[host] if cores else None)
        if meters:
            meters[host].pids.append(command.process.pid)


def wait_for_placement(group: MachineGroup, num_stages: int) -> dict[str, list[int]]:
    """Wait until the run trains, every machine holds a stage, and no stage is held twice."""

    def settled() -> dict[str, list[int]] | None:
        placement = group.placement()
        held = sorted(stage for stages in placement.values() for stage in stages)
        return placement if all(placement.values()) and held == [*range(num_stages)] else None

    group.wait_for("the first step", group.steps, limit_s=STARTING_S)
    return group.wait_for("stages on all machines", settled, limit_s=STAGE_MOVE_S)


def final_model(group: MachineGroup, data: Path) -> Figures:
    """Wait for the export, and measure its loss."""
    group.wait_for("the model", lambda: "The model is in " in group.commands[0].output(), limit_s=TRAINING_S)
    steps = group.steps()
    loss = judge_text(group.folder / "model", passages=read_passages(data / "heldout"))
    return {**loss, "steps": len(steps), "tokens": sum(step["tokens"] for step in steps)}


def optimizations(group: MachineGroup) -> list[str]:
    return sorted({name for event in group.events("training") for name in event["optimizations"]})


def unequal(folders: RowFolders) -> Figures:
    """The model is the smallest preset that each machine's command refuses to train without stages.

    The large machine is the organiser's. `peak_mib` is the anonymous memory of all processes of a machine, until `train` exits.
    `single` is one peer without a limit, with the same tokens and batch size. It trains meanwhile, because nothing is timed.
    """
    for model in ("3m", "10m", "25m"):
        run = StagedRunSettings(model, num_stages=6, changes=SMALL_BATCHES)
        if limits := run.unequal_limits_bytes():
            break
    else:
        raise RuntimeError("no small preset needs three machines with limits of 2 : 1 : 1")
    with contextlib.ExitStack() as stack:
        alone = stack.enter_context(machine_group(folders.logs / "single"))
        group = stack.enter_context(machine_group(folders.logs / "stages", rates_mbit=RATES_MBIT))
        meters = [stack.enter_context(MachineMeter()) for _ in limits]
        start_run(alone, run.options(num_steps=UNEQUAL_STEPS, is_split=False), data=folders.data)
        start_run(group, run.options(num_steps=UNEQUAL_STEPS), data=folders.data, limits_bytes=limits, meters=meters)
        placement = wait_for_placement(group, run.num_stages)
        staged = final_model(group, folders.data) | {"optimizations": optimizations(group)}
        single = final_model(alone, folders.data)
        group.wait_for("the end of train", lambda: not group.commands[0].is_running, limit_s=STARTING_S)
    return {
        "within_memory": all(meter.peak_bytes <= limit for meter, limit in zip(meters, limits, strict=True)),
        "loss_over_single": round(staged["loss"] / single["loss"], 4),
        "model": model,
        "limit_mib": [limit >> 20 for limit in limits],
        "peak_mib": [meter.peak_bytes >> 20 for meter in meters],
        "placement": placement,
        "stages": staged,
        "single": single,
    }


def _run_with_spare_room() -> tuple[StagedRunSettings, list[int]]:
    """A run, and the memory limits of three machines. Any two have room for the model."""
    run = StagedRunSettings("3m", num_stages=6, changes=SMALL_BATCHES)
    return run, run.limits_bytes([sum(run.stage_bytes) - min(run.stage_bytes) // 2] * len(RATES_MBIT))


def takeover(folders: RowFolders) -> Figures:
    """No stage may be skipped, so a step needs the stages that were taken over.

    A friend is killed as soon as its first regular snapshots have backups. After a later kill, the others would wait for as long
    as the training since then has taken.
    """
    run, limits = _run_with_spare_room()
    interval_s = run.manifest.sync.snapshot_interval_s
    with machine_group(folders.logs, rates_mbit=RATES_MBIT) as group:
        start_run(group, run.options(num_steps=ENDLESS_STEPS), data=folders.data, limits_bytes=limits)
        wait_for_placement(group, run.num_stages)
        victim = group.wait_for("backups", lambda: _backed_up_friend(group), limit_s=interval_s + MEASURED_S)
        before = group.placement()
        steps = [step for step in group.events("step") if step["tokens"]]
        killed_s = time.time()
        group.kill(victim)

        def later_iterations() -> list[Figures]:
            """The interrupted iteration does not count, because its micro-batches may have returned before the kill."""
            return [
                event
                for event in group.events("iteration")
                if event["returned"] and event["t"] - event["seconds"] > killed_s
            ]

        first = group.wait_for("the next step", later_iterations, limit_s=STAGE_MOVE_S)[0]
        loaded = [*group.events("resumed"), *group.events("stage_rebuilt")]
        sources = {event["stage"]: event for event in loaded if event["t"] > killed_s}
        return {
            "seconds": round(first["t"] - killed_s, 1),
            "lost_steps": {
                stage: _num_lost([step for step in steps if step["stage"] == stage], sources.get(stage, {}))
                for stage in before[victim.home.name]
            },
            "steps_before": sum(step["stage"] == 0 for step in steps),
            "snapshot_interval_s": interval_s,
            "sources": {stage: event["event"] for stage, event in sources.items()},
            "before": before,
            "after": group.placement(),
        }


def _backed_up_friend(group: MachineGroup) -> Command | None:
    """A friend whose stages are backed up by the other machines, but not held by them."""
    for friend in group.commands[1:]:
        others = [other for other in group.commands if other is not friend]
        published = {event["root"] for event in friend.events("snapshot_published")}
        backups = [event for other in others for event in other.events("stage_backed_up")]
        copies = {event["stage"] for event in backups if event["root"] in published}
        if (stages := set(held_stages(friend))) and stages <= copies.difference(*map(held_stages, others)):
            return friend
    return None


def _num_lost(steps: Sequence[Figures], loaded: Figures) -> int:
    """How many steps of a stage are not in the weights that the event `loaded` reports."""
    if loaded.get("event") == "resumed":
        return int(sum(step["round"] >= loaded["round"] for step in steps) - loaded["step"])
    return max(len(steps) - int(loaded.get("num_steps", 0)), 0)


def restart(folders: RowFolders) -> Figures:
    """The two machines that return first would have room for the stages of the third.

    Lost steps are counted in two ways, and the higher number counts: from the events, and from the checkpoints alone.
    `kept_fraction` is how much of a stage's change before the restart is in its weights two steps after the late return.
    """
    run, limits = _run_with_spare_room()
    options = run.options(num_steps=ENDLESS_STEPS)
    with machine_group(folders.logs, rates_mbit=RATES_MBIT) as group:
        start_run(group, options, data=folders.data, limits_bytes=limits)
        wait_for_placement(group, run.num_stages)
        time.sleep(BEFORE_RESTART_S)
        placement = group.placement()
        group.interrupt()
        if group.events("snapshot_published"):
            raise RuntimeError("the start took so long that the stages have backups")
        steps = [step for step in group.events("step") if step["tokens"]]
        before = _weight_changes(group, placement)
        group.commands.clear()
        start_run(group, options, data=folders.data, limits_bytes=limits[:-1])
        time.sleep(LATE_S)
        names_late_machine = "friend-2" in group.commands[1].output()
        start_run(group, options, data=folders.data, limits_bytes=limits)
        returned_s = time.time()

        def later_steps() -> list[Figures]:
            return [step for step in group.steps() if step["t"] > returned_s]

        group.wait_for("two steps", lambda: later_steps()[1:], limit_s=STARTING_S)
        placement_after = group.placement()
        group.interrupt()
        after = _weight_changes(group, placement_after)
        loaded = [event for name in ("resumed", "stage_rebuilt", "stage_lost") for event in group.events(name)]
        sources = {event["stage"]: event for event in sorted(loaded, key=lambda event: event["t"])}
        seconds = later_steps()[0]["t"] - returned_s
    kept = {stage: float(after[stage] @ change / (change @ change)) for stage, change in before.items()}
    lost = []
    for stage, fraction in kept.items():
        own = [step for step in steps if step["stage"] == stage]
        lost += [_num_lost(own, sources.get(stage, {})), round((1 - fraction) * len(own))]
    return {
        "lost_steps": max(0, *lost),
        "kept_fraction": round(min(kept.values()), 3),
        "steps_before": sum(step["stage"] == 0 for step in steps),
        "names_late_machine": names_late_machine,
        "seconds_after_return": round(seconds, 1),
        "before": placement,
        "after": placement_after,
    }


def _weight_changes(group: MachineGroup, placement: dict[str, list[int]]) -> dict[int, torch.Tensor]:
    """For each stage, the weights in its machine's checkpoint minus the initial ones."""
    changes = {}
    for name, stages in placement.items():
        for stage in stages:
            (folder,) = (group.folder / name).glob(f"**/stages/{stage}/checkpoints")
            saved = load_newest(folder)
            assert saved is not None
            initial = FlatParameters(initial_model(kept_manifest(folder.parents[2]).manifest, stage, None))
            changes[stage] = saved.tensors["theta"] - initial.theta.detach()
    return changes


def skipping(folders: RowFolders) -> Figures:
    """All four machines are needed, and each keeps its link. The planner places the stages, with and without skipping.

    The organiser has the fastest link, or the slowest. `always` skips as in SkipPipe. A run's `speedup` is the time that the same
    loss takes without skipping, over its own time. That is interpolated between the two runs in `full`, of which one is
    half as long, at the speed of the faster one. If `busy_cores` is near 2, the links were not the limit.
    """
    orders = {"fast_first": sorted(ROOM_BY_MBIT, reverse=True), "slow_first": sorted(ROOM_BY_MBIT)}
    kinds: Figures = {"skipped": {}, "full": {"pipeline.skip_ratio": 0}, "always": {"pipeline.skipping": "always"}}

    def train(kind: str, order: str, num_steps: int = SKIPPING_STEPS) -> Figures:
        run = StagedRunSettings("1m", num_stages=12, changes={**LINK_BOUND, **kinds[kind]})
        logs = folders.logs / f"{kind}-{order}"
        return _timed_run(run, num_steps=num_steps, rates_mbit=orders[order], data=folders.data, logs=logs)

    full = {"slow_first": train("full", "slow_first", SKIPPING_STEPS // 2), "fast_first": train("full", "fast_first")}
    skipped = {order: train("skipped", order) for order in orders}
    always = train("always", "slow_first")
    full_s = min(timed["iteration_s"] for timed in full.values())
    curve = [(full_s * timed["steps"], timed["loss"]) for timed in full.values()]
    for timed in (*skipped.values(), always):
        timed["speedup"] = round(cost_of_loss(timed["loss"], curve) / (timed["iteration_s"] * timed["steps"]), 2)
    return {
        "speedup": min(timed["speedup"] for timed in skipped.values()),
        "skipped_s": max(timed["iteration_s"] for timed in skipped.values()),
        "full_s": full_s,
        "skipped": skipped,
        "full": full,
        "always": always,
    }


def _timed_run(run: StagedRunSettings, *, num_steps: int, rates_mbit: Sequence[int], data: Path, logs: Path) -> Figures:
    """The machine with the fastest link has extra room, because stage 0 is larger than the others.

    `iteration_s` is the mean time between two steps. `expected_s` is the planner's `Routing.iteration_s`.
    """
    first_bytes, stage_bytes, *_ = run.stage_bytes
    rooms = {rate: int((ROOM_BY_MBIT[rate] + 0.5) * stage_bytes) for rate in rates_mbit}
    rooms[max(rooms)] += first_bytes - stage_bytes
    with machine_group(logs, rates_mbit=rates_mbit) as group:
        limits = run.limits_bytes([*rooms.values()])
        start_run(group, run.options(num_steps=num_steps), data=data, limits_bytes=limits)
        placement = wait_for_placement(group, run.num_stages)
        began_s = time.monotonic()
        before_s = _cpu_s(group)
        group.wait_for("half of the steps", lambda: group.steps()[num_steps // 2 :], limit_s=TRAINING_S)
        halfway = {
            "stages_by_mbit": dict(zip(rates_mbit, placement.values(), strict=True)),
            "has_moved": group.placement() != placement,
            "busy_cores": round((_cpu_s(group) - before_s) / (time.monotonic() - began_s), 2),
        }
        model = final_model(group, data)
        first, *later = group.steps()
        return {
            "iteration_s": round((later[-1]["t"] - first["t"]) / len(later), 3),
            "expected_s": statistics.median(event["expected_s"] for event in group.events("iteration")),
            "has_skipped_slow_machines": bool(group.events("stages_skipped")),
            **model,
            **halfway,
        }


def _cpu_s(group: MachineGroup) -> float:
    processes = process_trees(command.process.pid for command in group.commands)
    return sum(sum(process.cpu_times()[:2]) for process in processes)


def two_stages(folders: RowFolders) -> Figures:
    """No machine has a memory limit, so the organiser begins with both stages. The measurement begins after one has moved.

    `cpu_over_single` compares the CPU time per token, of all processes. `stolen_fraction` is the part of both cores that the
    host of a virtual machine has withheld meanwhile.
    """
    run = StagedRunSettings("10m", num_stages=2, changes=fixed_batch(8, sequences=2))
    cores = sorted(os.sched_getaffinity(0))
    with machine_group(folders.logs / "stages") as group:
        start_run(group, run.options(num_steps=ENDLESS_STEPS), data=folders.data, limits_bytes=(0, 0), cores=cores)
        placement = wait_for_placement(group, run.num_stages)
        staged = _speed(group)
        if group.placement() != placement:
            raise RuntimeError("a stage has moved during the measurement")
    with machine_group(folders.logs / "single") as group:
        start_run(group, run.options(num_steps=ENDLESS_STEPS, is_split=False), data=folders.data, cores=cores)
        single = _speed(group)
    return {
        "speedup": round(staged["tokens_per_s"] / single["tokens_per_s"], 2),
        "cpu_over_single": round(single["tokens_per_cpu_s"] / staged["tokens_per_cpu_s"], 2),
        "stages": staged,
        "single": single,
        "batch_tokens": run.batch_tokens,
        "layers": [*map(len, run.manifest.decoder.stage_layers(run.num_stages))],
        "placement": placement,
    }


def _speed(group: MachineGroup) -> Figures:
    """The next two steps are a warm-up."""
    num_earlier = len(group.steps()) + 1

    def measured() -> list[Figures]:
        steps = group.steps()[num_earlier:]
        return steps if steps and steps[-1]["t"] - steps[0]["t"] >= MEASURED_S else []

    group.wait_for("the warm-up", lambda: group.steps()[num_earlier:], limit_s=STARTING_S)
    psutil.cpu_times_percent()
    before_s = _cpu_s(group)
    steps = group.wait_for("the timed steps", measured, limit_s=STARTING_S + MEASURED_S)
    if used := optimizations(group):
        raise RuntimeError(f"a machine has used {' and '.join(used)}; free some memory")
    num_tokens = sum(step["tokens"] for step in steps[1:])
    return {
        "tokens_per_s": round(tokens_per_s(steps)),
        "tokens_per_cpu_s": round(num_tokens / (_cpu_s(group) - before_s)),
        "stolen_fraction": round(psutil.cpu_times_percent().steal / 100, 2),
    }


ROWS: dict[str, Callable[[RowFolders], Figures]] = {
    "unequal": unequal,
    "takeover": takeover,
    "restart": restart,
    "skipping": skipping,
    "two_stages": two_stages,
    "real": lambda folders: fine_tune_as_advised(folders.logs),
    "week": lambda folders: play_week(folders.logs),
}


def main() -> None:
    parser = arguments_for(__doc__)
    parser.add_argument("--rows", nargs="+", choices=ROWS, default=list(ROWS))
    arguments = parser.parse_args()
    results = Results("pipeline", parser, arguments)
    if not shutil.which("taskset") or len(os.sched_getaffinity(0)) < 2:
        parser.error("this benchmark needs Linux, its command taskset, and two cores")
    if set(arguments.rows) - {"two_stages", "week"} and (reason := obstacle()):
        parser.error(reason)
    torch.set_num_threads(1)  # models are measured while nodes still run
    with tempfile.TemporaryDirectory(prefix="pipeline-") as scratch:
        data = write_text(Path(scratch), short_documents("python"))
        results.measure({row: partial(ROWS[row], RowFolders(data, logs=LOGS / row)) for row in arguments.rows})
    finish(dict(results), arguments)


if __name__ == "__main__":
    main()
