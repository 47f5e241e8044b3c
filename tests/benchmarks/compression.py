"""What does the codec q4 cost in loss, and how much faster is a pipeline with it on a slow connection? Both compared with bf16.

    python -m tests.benchmarks.compression [--json] [--seeds 3] [--only scratch pretrained speed]

    scratch      a model of 0.9 million parameters is trained in 4 stages, of which a micro-batch visits 3
    pretrained   all weights of SmolLM2-135M are fine-tuned briefly in 8 stages, without skipping; it is downloaded
    speed        three real processes in network namespaces (which needs root), each on a connection of 20 Mbit/s without
                 added latency. The model is wide but computes little, so that the connection is the limit

The first two train on Python's standard library as in the benchmark `partial`, without a network. Both codecs get the
same initial weights, batches and paths. The results:

    bits_per_value       all bytes of activations and gradients, with their statistics; the largest of the three parts
    loss_over_bf16       per model, the held-out loss with q4 divided by that with bf16. It is measured through the codec,
                         as a pipeline reports it. `unsplit_loss` is measured without rounding, as after an export
    speedup_at_20_mbit   tokens per second with q4, divided by those with bf16
"""

import os
import signal
import statistics
import sys
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from bootstrap.creation.new_run import RunRequest, make_run
from model.architectures.transformer import Stage
from model.data.batches import heldout_batches
from model.data.shards import ShardIndex, Tokens, decode_tokens
from node.learners.pipeline.codec import ActivationCodec
from node.runtime.compute import reuse_freed_memory
from protocol.blobs.store import BlobStore
from protocol.identity import BlobId
from protocol.run.manifest import Manifest
from tests.benchmarks.harness import Line, arguments_for, finish
from tests.benchmarks.partial import FIELDS, train
from tests.benchmarks.small_model import texts
from tests.benchmarks.sync_peers.driver import running
from tests.net.namespaces import Namespaces, obstacle
from tests.node.runs import tiny_run
from tests.protocol import samples

CODECS = ("bf16", "q4")
PARTS = ("scratch", "pretrained", "speed")
SCRATCH_STEPS = 300
SCRATCH_MODEL = {"hidden_size": 128, "num_layers": 4, "num_heads": 2, "num_kv_heads": 2}
PRETRAINED = "HuggingFaceTB/SmolLM2-135M"
PRETRAINED_SETTINGS = {
    "inner.sequence_tokens": 128,
    "inner.warmup_steps": 2,
    "sync.partners": 0,
    "sync.total_rounds": 24,
    "pipeline.stages": 8,
    "pipeline.microbatches": 1,
    "pipeline.microbatch_sequences": 2,
}
PRETRAINED_HELDOUT_TOKENS = 2048
RATE_BITS_PER_S = 20_000_000
SPEED_STAGES = 3
SPEED_ITERATIONS = 4
"""The first does not count, since new connections are slow."""
SPEED_SETTINGS: dict[str, Any] = {
    "model__hidden_size": 256,
    "model__head_size": 8,
    "model__intermediate_size": 16,
    "model__num_layers": SPEED_STAGES,
    "inner__sequence_tokens": 64,
    "pipeline__stages": SPEED_STAGES,
    "pipeline__skip_ratio": 0.0,
    "pipeline__microbatch_sequences": 16,
    "pipeline__microbatches": 6,
}


def bits_per_value(manifest: Manifest) -> float:
    """The mean over the real payloads of one micro-batch's activations and gradient."""
    codec = ActivationCodec.of_run(manifest)
    values = torch.ones(codec.activations.shape)
    num_bytes = codec.activations.encode(values).nbytes + codec.gradients.encode(values).nbytes
    return 8 * num_bytes / (2 * values.numel())


def with_codec(manifest: Manifest, codec: str) -> Manifest:
    """The same run with this codec."""
    return manifest.model_copy(update={"pipeline": manifest.pipeline.model_copy(update={"codec": codec})})


@torch.no_grad()
def heldout_loss(stages: Sequence[Stage], batches: Sequence[Tensor], send: Callable[[Tensor], Tensor]) -> float:
    """The mean loss if the output of each stage goes through `send`."""
    losses = []
    for tokens in batches:
        hidden = stages[0].embed(tokens[:, :-1])
        for stage in stages:
            hidden = send(stage(hidden))
        losses.append(float(stages[0].final_loss(hidden, tokens[:, 1:])))
    return statistics.fmean(losses)


def trained(manifest: Manifest, tokens: Tokens, heldout: Tokens, store: BlobStore | None = None) -> Line:
    """Train, and compute the held-out losses."""
    stages, _ = train(manifest, tokens, store=store)
    format = ActivationCodec.of_run(manifest).activations
    num_sequences, num_tokens, _ = format.shape
    windows = heldout_batches(heldout, sequence_tokens=num_tokens, num_sequences=num_sequences)
    batches = [batch for batch in windows if len(batch) == num_sequences]
    result = {
        "loss": heldout_loss(stages, batches, lambda hidden: format.decode(format.encode(hidden))),
        "unsplit_loss": heldout_loss(stages, batches, lambda hidden: hidden),
        "bits_per_value": bits_per_value(manifest),
    }
    print(manifest.name, manifest.pipeline.codec, "seed", manifest.initial_state.seed, result, flush=True)
    return result


def scratch(seed: int) -> dict[str, Line]:
    """The small model's results, by codec."""
    manifest = samples.manifest(
        name="scratch",
        model=FIELDS["model"] | SCRATCH_MODEL,
        inner=FIELDS["inner"] | {"warmup_steps": 30},
        sync={"partners": 0, "total_rounds": SCRATCH_STEPS},
        pipeline={"stages": 4, "skip_ratio": 0.25, "microbatches": 3, "microbatch_sequences": 4},
        initial_state={"seed": seed, "sha256": "0" * 64},
    )
    return {codec: trained(with_codec(manifest, codec), *texts()) for codec in CODECS}


def pretrained(folder: Path) -> dict[str, Line]:
    """The published model's results, by codec."""
    store = BlobStore(folder / "blobs")
    request = RunRequest(
        name="pretrained",
        organiser=samples.ORGANISER.peer_id,
        model=PRETRAINED,
        data=["stdlib"],
        max_chars=2_000_000,
        heldout_tokens=PRETRAINED_HELDOUT_TOKENS + 1,
        overrides=PRETRAINED_SETTINGS,
    )
    manifest = make_run(request, store)
    tokens, heldout = _stored_tokens(manifest, store)
    return {codec: trained(with_codec(manifest, codec), tokens, heldout, store) for codec in CODECS}


def _stored_tokens(manifest: Manifest, store: BlobStore) -> tuple[Tokens, Tokens]:
    assert manifest.data.index is not None
    index = ShardIndex.unpack(store.read(BlobId(manifest.data.index)))
    shards = b"".join(store.read(BlobId(blob)) for blob, _ in index.entries)
    heldout = store.read(BlobId(manifest.data.heldout))
    return decode_tokens(shards, manifest.model.vocab_size), decode_tokens(heldout, manifest.model.vocab_size)


def speed(folder: Path, codec: str) -> Line:
    """The speed of real peers with this codec."""
    manifest = tiny_run(folder, pipeline__codec=codec, **SPEED_SETTINGS)[0].manifest
    with ExitStack() as stack:
        lines = stack.enter_context(Namespaces([RATE_BITS_PER_S] * SPEED_STAGES))
        homes = [tempfile.mkdtemp(dir=folder) for _ in lines.hosts]
        prefixes = [lines.inside(index) for index in range(SPEED_STAGES)]
        arguments = list(zip(homes, lines.hosts, strict=True))
        peers = stack.enter_context(running("pipeline_peers.peer", arguments, prefixes=prefixes))
        peers.ask("meet", peers={each["peer"]: each["addresses"] for each in peers.greetings})
        holders = {each["peer"]: stage for stage, each in enumerate(peers.greetings)}
        common = {"manifest": manifest.to_toml(), "holders": holders, "durations_s": {}}
        peers.ask_each("prepare", [common | {"stage": stage} for stage in holders.values()])
        answers = peers.ask("train", iterations=SPEED_ITERATIONS, plans=[[[*holders]] * manifest.pipeline.microbatches])
    spec = manifest.pipeline
    assert answers[0]["returned"] == SPEED_ITERATIONS * spec.microbatches, "micro-batches were lost"
    seconds = [after - before for before, after in pairwise(answers[0]["ends_s"])]
    num_tokens = spec.microbatches * spec.microbatch_sequences * manifest.inner.sequence_tokens
    result = {
        "tokens_per_s": num_tokens / statistics.median(seconds),
        "iterations_s": [round(each, 3) for each in seconds],
        "bits_per_value": bits_per_value(manifest),
        "load": os.getloadavg()[0],
    }
    print("speed", codec, result, flush=True)
    return result


def ratio(runs: Sequence[dict[str, Line]], field: str) -> float:
    """A result with q4 divided by that with bf16, as a mean over the runs."""
    return round(statistics.fmean(run["q4"][field] / run["bf16"][field] for run in runs), 4)


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    parser.add_argument("--seeds", type=int, default=3, choices=range(1, 100), metavar="N", help="for `scratch`")
    parser.add_argument("--only", choices=PARTS, nargs="+", default=PARTS)
    options = parser.parse_args()
    if "speed" in options.only and (reason := obstacle()):
        raise SystemExit(f"compression: {reason}; or use --only scratch pretrained")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("compression: ended by a signal"))  # removes the namespaces
    torch.set_num_threads(1)
    reuse_freed_memory()
    runs: dict[str, list[dict[str, Line]]] = {}
    with tempfile.TemporaryDirectory(prefix="codec-") as name:
        if "speed" in options.only:
            runs["speed"] = [{codec: speed(Path(name, codec), codec) for codec in CODECS}]
        if "pretrained" in options.only:
            runs["pretrained"] = [pretrained(Path(name))]
        if "scratch" in options.only:
            runs["scratch"] = [scratch(seed) for seed in range(options.seeds)]
    result = {
        "bits_per_value": round(max(each[0]["q4"]["bits_per_value"] for each in runs.values()), 3),
        "loss_over_bf16": {part: ratio(each, "loss") for part, each in runs.items() if part != "speed"},
        "speedup_at_20_mbit": ratio(runs["speed"], "tokens_per_s") if "speed" in runs else None,
    }
    print(result)
    finish(result | {"runs": runs}, options)


if __name__ == "__main__":
    main()
