"""How many bytes does the bootstrap node send until four new peers train, with and without a mirror?

Real processes on this machine train adapters of a published model. The model is named by its folder, so the Hub is not
used. The peers start together. The bytes are those of the bootstrap node's streams, without the DHT.
"""

import functools
import tempfile
import threading
import time
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from node.swarm.service import HEARTBEAT_S
from tests.benchmarks.harness import arguments_for, finish
from tests.llm_node.results.exports import started
from tests.net.swarm import RealSwarm, status_until

NUM_PEERS = 4
SETTINGS = {"inner.lora_rank": 2, "inner.sequence_tokens": 32, "inner.step_sequences": 1, "sync.total_rounds": 1000}


class _QuietFiles(SimpleHTTPRequestHandler):
    def log_message(self, *_args: object) -> None:
        pass


def sent_bytes(folder: Path, *, model: Path, has_mirror: bool) -> int:
    handler = functools.partial(_QuietFiles, directory=str(folder / "mirror"))
    with RealSwarm(folder, SETTINGS, model=str(model)) as swarm, ThreadingHTTPServer(("127.0.0.1", 0), handler) as web:
        threading.Thread(target=web.serve_forever, daemon=True).start()
        bootstrap = swarm.bootstrap()
        if has_mirror:
            home = f"--home={bootstrap.home}"
            swarm.command("mirror", str(folder / "mirror"), home).check_returncode()
            swarm.command("amend", f"--mirror=http://127.0.0.1:{web.server_port}", home).check_returncode()
            time.sleep(2 * HEARTBEAT_S)
        for peer in [swarm.join(f"peer-{n}", f"--peer={bootstrap.link}") for n in range(NUM_PEERS)]:
            peer.wait_for("step")
        time.sleep(2 * HEARTBEAT_S)  # the status has the count of the last heartbeat
        nodes = status_until(bootstrap, lambda status: True)["peers"]
        web.shutdown()
        return next(int(node["sent_bytes"]) for node in nodes if node["role"] == "bootstrap")


def main() -> None:
    arguments = arguments_for(__doc__).parse_args()
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        model = folder / "base"
        export_model(started(folder, model="1m", settings={"model.vocab_size": 1024}), model, ExportOptions())
        result = {
            "without_mirror_bytes": sent_bytes(folder / "without", model=model, has_mirror=False),
            "with_mirror_bytes": sent_bytes(folder / "with", model=model, has_mirror=True),
            "files_bytes": sum(path.stat().st_size for path in (folder / "with" / "mirror").iterdir()),
        }
    for key, value in result.items():
        print(f"{key}: {value:,}")
    finish(result, arguments)


if __name__ == "__main__":
    main()
