"""Times `llm-node train`, alone or with friends. Each machine is one core or a share of a GPU, and has a slow link."""

import contextlib
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass, replace
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import TCPServer

from huggingface_hub import try_to_load_from_cache

from tests import ROOT
from tests.benchmarks.clock_runs import paced
from tests.benchmarks.clock_runs.commands import Command, run_figures, wait_for_end, watch
from tests.benchmarks.results import Figures
from tests.net.namespaces import Namespaces, obstacle

RATE_BITS_PER_S = 20_000_000
ROUND_TRIP_S = 0.04


@dataclass(frozen=True, kw_only=True)
class PacedGpus:
    """Simulated GPUs of this speed, which all compute on `device`.

    Attributes:
        slowdown: the GPUs and their links are this many times slower, so that the device keeps up with all of them.
    """

    device: str
    tokens_per_s: float
    slowdown: float = 1.0


@dataclass(frozen=True)
class Job:
    """The options of `train`, the number of peers, and the folder with the code. Without `gpus`, each peer has one core."""

    options: Sequence[str]
    num_peers: int = 1
    checkout: Path = ROOT
    gpus: PacedGpus | None = None


def missing_for(num_peers: int) -> str | None:
    """Why this machine cannot time a run with this many peers; None if it can."""
    if not shutil.which("taskset"):
        return "this benchmark needs Linux and its command taskset"
    if num_peers > len(os.sched_getaffinity(0)):
        return f"{num_peers} peers need {num_peers} cores"
    return obstacle(with_latency=True) if num_peers > 1 else None


def time_runs(jobs: Mapping[str, Job], folder: Path) -> Iterator[tuple[str, Figures]]:
    """Each job's name and figures. A pair has two cores, and lone runs go two at a time. Paced GPUs have the whole machine.

    No run is timed while the caller has a result. The logs are in `folder/NAME`, and the export in `folder/NAME/model`.
    """

    def train(name: str, cores: Sequence[int]) -> Figures:
        shutil.rmtree(folder / name, ignore_errors=True)
        (folder / name).mkdir(parents=True)
        print(f"{name} starts", flush=True)
        options = [*jobs[name].options, f"--output={folder / name / 'model'}"]
        return _time_run(replace(jobs[name], options=options), cores=cores, logs=folder / name)

    cores = sorted(os.sched_getaffinity(0))[:2]
    lone = [name for name, job in jobs.items() if job.num_peers == 1 and not job.gpus]
    groups = [{name: cores} for name in jobs if name not in lone]
    for first in range(0, len(lone), len(cores)):
        groups.append({name: [core] for name, core in zip(lone[first:], cores, strict=False)})
    for group in groups:
        with ThreadPoolExecutor() as pool:
            timed = {name: pool.submit(train, name, own) for name, own in group.items()}
        yield from ((name, figures.result()) for name, figures in timed.items())


def _time_run(job: Job, *, cores: Sequence[int], logs: Path) -> Figures:
    """Run `train`. Its friends join when the link is printed.

    The output and the events of all nodes are copied to the folder `logs`, also if the run fails.
    """
    gpus = job.gpus
    slowdown = gpus.slowdown if gpus else 1.0
    with tempfile.TemporaryDirectory(prefix="clock-") as place:
        folder = Path(place)
        with contextlib.ExitStack() as stack:
            stack.callback(_copy_logs, folder, logs)
            network = stack.enter_context(_links(job.num_peers, slowdown)) if job.num_peers > 1 else None

            def start(index: int, arguments: list[str], *variables: str) -> Command:
                host = network.hosts[index] if network else "127.0.0.1"
                arguments += ["--threads=1", f"--listen=/ip4/{host}/tcp/0", "--no-port-mapping"]
                prefix = [*(network.inside(index) if network else ()), "env", f"PYTHONPATH={job.checkout}", *variables]
                if gpus:
                    arguments.append(f"--device={gpus.device}")
                    prefix.append(f"{paced.VARIABLE}={gpus.tokens_per_s / slowdown}")
                else:
                    prefix += "taskset", "-c", str(cores[index])
                name = {0: "organiser", 1: "friend"}.get(index, f"friend{index}")
                module = paced.__name__ if gpus else "llm_node"
                return stack.enter_context(Command(name, arguments, folder=folder, prefix=prefix, module=module))

            options = [*job.options, *[f"--set=sync.uplink_mbit={RATE_BITS_PER_S / slowdown / 1e6}"] * (slowdown != 1)]
            peers = [start(0, ["train", "--share-secrets", *options, "--http=127.0.0.1:0"], "HF_HUB_OFFLINE=1")]
            link = peers[0].wait_for_link()
            for index in range(1, job.num_peers):
                assert network is not None
                hub = stack.enter_context(_hub_for_cache(network, index=index))
                joining = ["join", f"--peer={link}", "--events"]
                peers.append(start(index, joining, "HF_HUB_OFFLINE=0", f"HF_ENDPOINT={hub}"))
            watch(peers)
            ended_s = time.time()
            peers[0].finish()
            wait_for_end(peers)
            for peer in peers:
                peer.output()
        if any(peer.events("hub_failed") for peer in peers):
            raise SystemExit(f"the friend could not use the cached base model; see {logs}")
        figures = _figures(peers, ended_s=ended_s)
        return figures | _gpu_figures(peers, gpus, measured_s=figures["seconds"]) if gpus else figures


def _links(num_hosts: int, slowdown: float) -> Namespaces:
    hosts = range(num_hosts)
    latency_s = [[slowdown * ROUND_TRIP_S / 2 * (host != other) for other in hosts] for host in hosts]
    return Namespaces([round(RATE_BITS_PER_S / slowdown)] * num_hosts, latency_s=latency_s)


def _gpu_figures(peers: Sequence[Command], gpus: PacedGpus, *, measured_s: float) -> Figures:
    """The time without the slowdown, and whether the device has kept up."""
    summaries = [summary for peer in peers for summary in peer.events("summary")]
    steps_s = [summary["time_s"]["gradients"] + summary["time_s"]["optimizer"] for summary in summaries]
    speed = sum(summary["tokens"] for summary in summaries) / sum(steps_s)
    return {
        "seconds": round(measured_s - steps_s[0] * (1 - 1 / gpus.slowdown), 1),
        "measured_s": measured_s,
        "of_gpu_speed": round(speed * gpus.slowdown / gpus.tokens_per_s, 2),
    }


def _figures(peers: Sequence[Command], *, ended_s: float) -> Figures:
    """The figures that the docstring of tests/benchmarks/clock.py describes."""
    organiser = peers[0]
    started_s = organiser.started_s
    command_s = ended_s - started_s
    exported_s = organiser.time_of("The model is in ")
    steps = {peer.home.name: [step["t"] for step in peer.events("step")] for peer in peers}
    time_s = {peer.home.name: summary.get("time_s") for peer in peers for summary in peer.events("summary")}
    figures: Figures = {
        "seconds": round(exported_s - started_s, 1),
        "command_s": round(command_s, 1),
        "first_step_s": {name: round(times[0] - started_s, 1) for name, times in steps.items() if times},
        "ending_s": round(exported_s - max(times[-1] for times in steps.values() if times), 1),
        "training_fraction": None,
        "bootstrap_cpu_s": organiser.bootstrap_cpu.total_s,
        "time_s": time_s,
    }
    if spent_s := time_s.get("organiser"):  # older code does not report it
        training_s = spent_s["gradients"] + spent_s["optimizer"]
        taken_s = organiser.bootstrap_cpu.used_s(organiser.time_of("join --peer"), steps["organiser"][-1])
        figures["training_fraction"] = round(max(training_s - taken_s, 0.0) / command_s, 3)
    run = run_figures(peers)
    figures |= {name: run[name] for name in ("peers", "tokens", "steps", "rounds")}
    if len(peers) > 1:
        exchanges = run["exchanges"]
        num_begun = sum(exchanges.values()) - exchanges.get("alone", 0)
        figures["exchanges"] = exchanges
        figures["refused"] = exchanges.get("refused", 0)
        figures["failed_fraction"] = round(run["failed_exchanges"] / num_begun, 3) if num_begun else None
    return figures


def _copy_logs(folder: Path, target: Path) -> None:
    for path in folder.glob("*.log"):
        shutil.copy(path, target)
    friends = {home.name: home.name for home in folder.glob("friend*/")}
    for name, home in {"organiser": "organiser/runs/*/peer", "bootstrap": "organiser", **friends}.items():
        for path in folder.glob(f"{home}/runs/*/events.jsonl"):
            shutil.copy(path, target / f"{name}.events.jsonl")


@contextlib.contextmanager
def _hub_for_cache(network: Namespaces, *, index: int) -> Iterator[str]:
    """The URL of a server on this host that confirms the files in the Hugging Face cache, but sends none.

    A peer reads a cached model only after the Hub has said that it is public, and the hosts cannot reach the Hub.
    """
    host = network.hosts[index]
    bound: Future[TCPServer] = Future()
    with ThreadPoolExecutor(1) as pool:  # only this thread enters the namespace
        pool.submit(network.program(index, lambda: bound.set_result(TCPServer((host, 0), _CacheHeaders)))).result()
    with bound.result() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://{host}:{server.server_address[1]}"
        finally:
            server.shutdown()


class _CacheHeaders(BaseHTTPRequestHandler):
    def do_HEAD(self) -> None:
        model, _, file = self.path.removeprefix("/").partition("/resolve/")
        revision, _, name = file.partition("/")
        if not isinstance(path := try_to_load_from_cache(model, name, revision=revision), str):
            self.send_error(404)
            return
        self.send_response(200)
        self.send_header("ETag", Path(path).readlink().name)
        self.send_header("Content-Length", str(os.path.getsize(path)))
        self.end_headers()

    def log_message(self, *_args: object) -> None:
        pass
