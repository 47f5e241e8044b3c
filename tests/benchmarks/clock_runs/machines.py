"""Times `llm-node train`, alone or with a friend. Each machine is one core, and two have a slow link between them."""

import contextlib
import os
import shutil
import tempfile
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import TCPServer

from huggingface_hub import try_to_load_from_cache

from tests import ROOT
from tests.benchmarks.clock_runs.commands import Command, run_figures, wait_for_end, watch
from tests.benchmarks.results import Figures
from tests.net.namespaces import Namespaces, obstacle

RATE_BITS_PER_S = 20_000_000
ROUND_TRIP_S = 0.04
_LATENCY_S = ((0.0, ROUND_TRIP_S / 2), (ROUND_TRIP_S / 2, 0.0))


@dataclass(frozen=True)
class Job:
    """The options of `train`, the number of peers, and the folder with the code."""

    options: Sequence[str]
    num_peers: int = 1
    checkout: Path = ROOT


def missing_for(num_peers: int) -> str | None:
    """Why this machine cannot time a run with this many peers; None if it can."""
    if not shutil.which("taskset"):
        return "this benchmark needs Linux and its command taskset"
    if num_peers > len(os.sched_getaffinity(0)):
        return "two peers need two cores"
    return obstacle(with_latency=True) if num_peers > 1 else None


def time_runs(jobs: Mapping[str, Job], folder: Path) -> Iterator[tuple[str, Figures]]:
    """Each job's name and figures. A pair has two cores, and lone runs go two at a time.

    No run is timed while the caller has a result. The logs are in `folder/NAME`, and the export in `folder/NAME/model`.
    """

    def train(name: str, cores: Sequence[int]) -> Figures:
        shutil.rmtree(folder / name, ignore_errors=True)
        (folder / name).mkdir(parents=True)
        print(f"{name} starts", flush=True)
        options = [*jobs[name].options, f"--output={folder / name / 'model'}"]
        return _time_run(options, cores=cores, checkout=jobs[name].checkout, logs=folder / name)

    cores = sorted(os.sched_getaffinity(0))[:2]
    lone = [name for name, job in jobs.items() if job.num_peers == 1]
    groups = [{name: cores} for name in jobs if name not in lone]
    for first in range(0, len(lone), len(cores)):
        groups.append({name: [core] for name, core in zip(lone[first:], cores, strict=False)})
    for group in groups:
        with ThreadPoolExecutor() as pool:
            timed = {name: pool.submit(train, name, own) for name, own in group.items()}
        yield from ((name, figures.result()) for name, figures in timed.items())


def _time_run(options: Sequence[str], *, cores: Sequence[int], checkout: Path, logs: Path) -> Figures:
    """Run `train` with these options and the code in `checkout`. With two cores, a friend joins when the link is printed.

    The output and the events of all nodes are copied to the folder `logs`, also if the run fails.
    """
    with tempfile.TemporaryDirectory(prefix="clock-") as place:
        folder = Path(place)
        with contextlib.ExitStack() as stack:
            stack.callback(_copy_logs, folder, logs)
            network = None
            if len(cores) > 1:
                network = stack.enter_context(Namespaces([RATE_BITS_PER_S] * 2, latency_s=_LATENCY_S))

            def start(index: int, arguments: list[str], *variables: str) -> Command:
                host = network.hosts[index] if network else "127.0.0.1"
                inside = network.inside(index) if network else ()
                prefix = [*inside, "taskset", "-c", str(cores[index]), "env", f"PYTHONPATH={checkout}", *variables]
                arguments += ["--threads=1", f"--listen=/ip4/{host}/tcp/0", "--no-port-mapping"]
                name = "friend" if index else "organiser"
                return stack.enter_context(Command(name, arguments, folder=folder, prefix=prefix))

            peers = [start(0, ["train", "--share-secrets", *options, "--http=127.0.0.1:0"], "HF_HUB_OFFLINE=1")]
            link = peers[0].wait_for_link()
            if network:
                hub = stack.enter_context(_hub_for_cache(network, index=1))
                peers.append(start(1, ["join", f"--peer={link}", "--events"], "HF_HUB_OFFLINE=0", f"HF_ENDPOINT={hub}"))
            watch(peers)
            ended_s = time.time()
            peers[0].finish()
            wait_for_end(peers)
            peers[-1].output()
        if any(peer.events("hub_failed") for peer in peers):
            raise SystemExit(f"the friend could not use the cached base model; see {logs}")
        return _figures(peers, ended_s=ended_s)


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
    for name, home in {"organiser": "organiser/runs/*/peer", "bootstrap": "organiser", "friend": "friend"}.items():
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
