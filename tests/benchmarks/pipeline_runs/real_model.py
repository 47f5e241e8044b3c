"""The row `real` of pipeline.py: an organiser with too little memory follows the advice of `train`, with two friends.

The task, its length and its judge are those of the row `full` in tests/delivery/cases.py. `announced_mib` is what the
organiser has and what `train` asks of each friend. `run_agrees` says whether the waiting run asks for the same.
`announced_over_sent` compares each friend's announced upload, for the real tokens and time, with the bytes on its link.
`alone_gib` and `expected_tokens_per_s` are quoted from the advice.
"""

import contextlib
import math
import re
import time
from pathlib import Path

from tests.benchmarks.clock_runs.commands import Command
from tests.benchmarks.pipeline_runs.machines import STARTING_S, MachineGroup, held_stages, machine_group
from tests.benchmarks.results import Figures
from tests.benchmarks.size_runs.meter import MachineMeter, tokens_per_s
from tests.delivery.cases import REAL_MODEL
from tests.delivery.judges import TransformersJudge, accuracy
from tests.delivery.tasks import note_task, write_conversations
from tests.model.formats.real_models import download

ORGANISER_GIB = "2.42"
RATES_MBIT = (50, 50, 50)
LENGTH = "--epochs=1"
TRAINING_S = 900.0
_MACHINE = "--device=cpu", "--threads=1"


def fine_tune_as_advised(logs: Path) -> Figures:
    task = note_task()
    model = download(REAL_MODEL)  # the namespaces cannot reach the Hub
    with contextlib.ExitStack() as stack:
        group = stack.enter_context(machine_group(logs, rates_mbit=RATES_MBIT))
        data = write_conversations(group.folder / "orders.jsonl", task.conversations)
        train = ["train", "--share-secrets", f"--model={model}", f"--data={data}", LENGTH, f"--memory={ORGANISER_GIB}"]
        train += ["--output=model", "--http=127.0.0.1:0", *_MACHINE]
        advice = _refusal(group, train)
        num_stages = _find(r"--stages (\d+)", advice)
        friend_gib = _find(r"\b2 with ([0-9.]+) GiB", advice)
        alone_gib = _find(r"needs about ([0-9.]+) GiB", advice)
        expected_speed = _find(r"Expected speed: (.+) tokens/s on \d+ machines", advice)
        organiser = group.start("organiser", *train, f"--stages={num_stages}")
        meters = [stack.enter_context(MachineMeter(organiser.process.pid))]
        join = "join", f"--peer={group.link()}", f"--memory={friend_gib}", *_MACHINE
        lacks = group.wait_for(
            "the offer", lambda: re.findall("swarm lacks (.+)", organiser.output()), limit_s=STARTING_S
        )
        for host in (1, 2):
            friend = group.start(f"friend-{host}", *join, host=host)
            meters.append(stack.enter_context(MachineMeter(friend.process.pid)))
        group.wait_for("the first step", group.steps, limit_s=TRAINING_S)
        placement = group.placement()
        group.wait_for("the end of train", lambda: not organiser.is_running, limit_s=TRAINING_S)
        assert group.network is not None
        sent = [group.network.sent_bytes(host) for host in range(len(meters))]
        announced = {host: _announced_bytes(group.commands[host]) for host in (1, 2)}
        return {
            "accuracy": accuracy(TransformersJudge(group.folder / "model"), task.questions),
            "steps": len(group.steps()),
            "alone_gib": float(alone_gib),
            "expected_tokens_per_s": expected_speed,
            "tokens_per_s": round(tokens_per_s(group.steps())),
            "placement": placement,
            "run_agrees": f"2 with {friend_gib} GiB" in lacks[0],
            "announced_mib": [round(1024 * float(gib)) for gib in (ORGANISER_GIB, friend_gib, friend_gib)],
            "peak_mib": [meter.peak_bytes >> 20 for meter in meters],
            "announced_over_sent": [round(announced[host] / sent[host], 2) for host in announced],
            "sent_mb": [num_bytes // 10**6 for num_bytes in sent],
            "received_mb": [group.network.received_bytes(host) // 10**6 for host in range(len(meters))],
        }


def _announced_bytes(friend: Command) -> float:
    upload = friend.events("upload_forecast")[-1]
    stage = held_stages(friend)[0]
    steps = [step for step in friend.events("step") if step["stage"] == stage]
    num_tokens = sum(step["tokens"] for step in steps)
    num_backups = (steps[-1]["t"] - steps[0]["t"]) // upload["backup_interval_s"]
    ended_at_s = max((event["t"] for event in friend.events("summary")), default=time.time())
    online_s = ended_at_s - friend.events("listening")[0]["t"]
    amounts = {"per_token": num_tokens, "per_s": online_s, "per_backup": num_backups, "once": 1}
    return math.fsum(upload[part] * amount for part, amount in amounts.items())


def _refusal(group: MachineGroup, train: list[str]) -> str:
    with group.start("refused", *train) as command:
        group.commands.remove(command)
        command.process.wait(STARTING_S)
    return (group.folder / "refused.log").read_text()


def _find(pattern: str, advice: str) -> str:
    if (found := re.search(pattern, advice)) is None:
        raise RuntimeError(f"the advice of train has no {pattern!r}")
    return found[1]
