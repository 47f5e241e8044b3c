"""Records the test data of this version, in a folder with its number: `python -m tests.compatibility.record`.

Run it once for each release that adds a field or changes a file. Never change the folder of a released version. If a test fails
with that data, the code has broken the promise in CHANGELOG.md.

    homes.tar.xz    the homes of an organiser and of a peer after a short run with real processes, and run.toml
    run.json        that run's link and status document
    messages.json   signed manifests, a record, an exchange, and the payloads of a pipeline
    rules.json      results of rules that all nodes must compute alike
    formats.json    the names of the streams, the fields of all messages, and the manifest's defaults

The keys in these files are only for tests.
"""

import json
import tarfile
import tempfile
import time
from pathlib import Path
from typing import Any
from unittest import mock

import torch

from kernels import lattice
from model.architectures.presets import PRESETS
from node.learners.pipeline.codec import ActivationCodec
from protocol.run.manifest import Manifest
from protocol.run.records import pack_record
from protocol.run.signed_manifest import SignedManifest
from protocol.version import VERSION
from tests.compatibility.exchanges import DISTANCE, NUM_VALUES, play, weights_of
from tests.compatibility.formats import ROOT, manifest_defaults, meaning_of, message_schemas, shared_rules, stream_names
from tests.net.swarm import RUN_SETTINGS, RealSwarm, status_until
from tests.protocol.samples import ORGANISER, identity, largest_record, manifest

SETTINGS = RUN_SETTINGS | {
    "model.vocab_size": 264,
    "model.hidden_size": 16,
    "model.intermediate_size": 16,
    "inner.optimizer": "muon",
    "sync.snapshot_rounds": 2,
}
_LEFT_OUT = ("events.jsonl", "compiled")


def main() -> None:
    folder = Path(__file__).with_name(VERSION)
    folder.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as temporary:
        _write(folder / "run.json", _record_run(Path(temporary), folder / "homes.tar.xz"))
    _write(folder / "messages.json", _messages())
    _write(folder / "rules.json", shared_rules())
    _write(folder / "formats.json", {"streams": stream_names(), "defaults": manifest_defaults()} | message_schemas())


def _write(path: Path, values: dict[str, Any]) -> None:
    """One line for each key."""
    lines = [f"{json.dumps(key)}: {json.dumps(values[key], sort_keys=True)}" for key in sorted(values)]
    path.write_text("{\n" + ",\n".join(lines) + "\n}\n")


def _write_text(folder: Path) -> Path:
    folder.mkdir()
    text = (ROOT / "docs" / "architecture.md").read_text()
    for number in range(20):
        (folder / f"{number}.txt").write_text(text[600 * number : 600 * (number + 1)])
    return folder


def _record_run(folder: Path, archive: Path) -> dict[str, Any]:
    with mock.patch("tests.net.swarm.write_corpus", _write_text), RealSwarm(folder, SETTINGS) as swarm:
        bootstrap = swarm.bootstrap()
        peer, partner = (
            swarm.join(name, f"--peer={bootstrap.link}", "--upload-mbit=50") for name in ("peer", "partner")
        )
        peer.wait_for_averaging(3)
        status = status_until(bootstrap, lambda document: any(each["round"] for each in document["samples"]))
        for node in (partner, peer, bootstrap):
            node.interrupt()
    for older in sorted(peer.home.rglob("*.checkpoint"))[:-1]:
        older.unlink()
    with tarfile.open(archive, "w:xz") as file:
        for name in ("run.toml", "bootstrap", "peer"):
            file.add(folder / name, name, filter=_anonymous)
    return {"link": bootstrap.link, "status": status, "stopped_at_s": time.time()}


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
    return None if Path(member.name).name in _LEFT_OUT else member.replace(uid=0, gid=0, uname="", gname="", deep=False)


def _manifests() -> dict[str, Manifest]:
    data = manifest().data.model_dump() | {"train_tokens": 2 * 10**10, "num_shards": 2400}
    large = {"model": PRESETS["1b"].model_dump(), "data": data, "sync": {"total_tokens": 3 * 10**10}}
    own = {"custom": {"num_values": 10**7}, "initial_state": {"files": ["44" * 32]}}
    return {
        "small": manifest(ORGANISER),
        "1b": manifest(ORGANISER, **large),
        "pipeline": manifest(ORGANISER, **large, pipeline={"stages": 4}),
        "custom": manifest(ORGANISER, **dict.fromkeys(("model", "tokenizer", "data", "inner")), **own),
    }


def _messages() -> dict[str, Any]:
    found: dict[str, Any] = {"record": pack_record(largest_record(identity(1)), identity(1)).hex()}
    for name, each in _manifests().items():
        signed = SignedManifest.sign(each, ORGANISER)
        found[f"manifest {name}"] = {"signed": signed.pack().hex(), "meaning": meaning_of(each)}
    distances = torch.full((lattice.num_blocks(NUM_VALUES),), DISTANCE)
    payloads = [lattice.encode(weights_of(side), distances).numpy().tobytes() for side in (0, 1)]
    found["payloads"] = [payload.hex() for payload in payloads]

    def note(name: str, data: bytes) -> bytes:
        found[f"exchange {name}"] = data.hex()
        return data

    play(payloads, note)
    codec = small_codec()
    found["activations"] = codec.activations.encode(hidden_states()).hex()
    found["gradients"] = codec.gradients.encode(hidden_states()).hex()
    return found


def small_codec() -> ActivationCodec:
    """The default codec of a pipeline, for tensors like `hidden_states`."""
    inner = {"lr": 1e-3, "sequence_tokens": 16, "step_sequences": 1}
    return ActivationCodec.of_run(manifest(inner=inner, pipeline={"stages": 2, "microbatch_sequences": 1}))


def hidden_states() -> torch.Tensor:
    """The values of the recorded payloads of a pipeline."""
    return torch.arange(16 * 64, dtype=torch.float64).square().sin().float().view(1, 16, 64)


if __name__ == "__main__":
    main()
