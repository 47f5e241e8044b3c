"""How much main memory, disk space and download does a real peer need, beside what it has estimated?

    python -m tests.benchmarks.footprint [--json] [--presets 100m 300m]

A peer on the CPU joins a run in which another one trains. Then the other one is killed. The peer leaves after its first
checkpoint, is started again, and trains until it has published two snapshots. So it has all its files.

To take only minutes on two cores, the run has AdamW, short rounds and batches of 64 tokens. So activations need almost no
memory. Memory that is only a file's cache is not counted. Linux only.

The last line is one JSON object with `memory_bytes`, `disk_bytes` and `download_bytes` for each preset, each also as `estimated_…`.
"""

import contextlib
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from model.hardware.memory import LOADED_LATER_BYTES
from node.data.disk_estimate import first_download_bytes, max_disk_bytes
from node.peer.options import PeerOptions
from protocol.run.manifest import Manifest
from tests.benchmarks.harness import arguments_for, finish
from tests.net.process import NodeProcess
from tests.net.swarm import RealSwarm
from tests.own_memory import own_memory_bytes

SETTINGS = {
    "inner.optimizer": "adamw",
    "inner.warmup_steps": 1,
    "inner.sequence_tokens": 64,
    "inner.step_sequences": 1,
    "inner.steps_grow": False,
    "sync.round_s": 15.0,
    "sync.uplink_mbit": 80.0,  # the same slices as with rounds of a minute at 20 Mbit/s
    "sync.total_rounds": 1000,
    "sync.snapshot_rounds": 3,
}
POLL_S = 0.2


def folder_bytes(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.rglob("*") if path.is_file())


@contextlib.contextmanager
def watching(peer: NodeProcess, peaks: dict[str, int]) -> Iterator[None]:
    """Note the peer's largest memory and home inside the block, and until it has left afterwards."""
    is_done = threading.Event()

    def watch() -> None:
        while not is_done.is_set():
            with contextlib.suppress(OSError):  # a file or the process has gone
                peaks["memory_bytes"] = max(peaks["memory_bytes"], own_memory_bytes(peer.process.pid))
                peaks["disk_bytes"] = max(peaks["disk_bytes"], folder_bytes(peer.home))
            time.sleep(POLL_S)

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield
        peer.interrupt()
    finally:
        is_done.set()


def measure(swarm: RealSwarm) -> dict[str, Any]:
    manifest = Manifest.from_toml((swarm.folder / "run.toml").read_text())
    estimate = PeerOptions(threads=1).estimate_memory(manifest)
    options = f"--peer={swarm.bootstrap().link}", "--precision=fp32"
    first = swarm.join("first", *options)
    first.wait_for("snapshot_published", lambda event: event["round"] > 0)
    peaks = {"memory_bytes": 0, "disk_bytes": 0}
    peer = swarm.join("measured", *options)
    peer.wait_for("listening")
    program_bytes = own_memory_bytes(peer.process.pid) + LOADED_LATER_BYTES
    with watching(peer, peaks):
        peer.wait_for("training")
        download_bytes = sum(map(folder_bytes, peer.home.glob("runs/*/blobs")))
        first.kill()
        peer.wait_for("checkpoint_saved")
    with watching(peer := swarm.join("measured", *options), peaks):
        peer.wait_for("snapshot_published", count=2)
    return peaks | {
        "download_bytes": download_bytes,
        "estimated_memory_bytes": round(program_bytes + estimate.needed_bytes()),
        "estimated_disk_bytes": round(max_disk_bytes(manifest)),
        "estimated_download_bytes": round(first_download_bytes(manifest)),
    }


def main() -> None:
    parser = arguments_for(__doc__)
    parser.add_argument("--presets", nargs="+", default=["100m", "300m"])
    arguments = parser.parse_args()
    rows = {}
    for preset in arguments.presets:
        with tempfile.TemporaryDirectory() as folder, RealSwarm(Path(folder), SETTINGS, model=preset) as swarm:
            rows[preset] = row = measure(swarm)
        print(preset, ", ".join(f"{key} {value / 1e9:.3f} GB" for key, value in row.items()), flush=True)
    finish(rows, arguments)


if __name__ == "__main__":
    main()
