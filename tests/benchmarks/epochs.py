"""How often does a swarm use each shard and each sequence in a run of `--epochs 2`?

Six real peers train a tiny model in virtual time. The fastest is 16 times as fast as the slowest. Four of them leave and come
back, one leaves for good, and the bootstrap node is offline for a while. Each peer begins without any shard. Only
sequences in completed steps count. Each epoch cuts a shard at other places, so a sequence is counted by a fixed token in it.
"""

import asyncio
import contextlib
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torch import Tensor

from bootstrap.creation.run_length import RunLength
from model.data.shards import ShardIndex, token_dtype
from model.training.trainer import StepStats
from node.learners.full_model_learner import FullModelLearner
from protocol.run.signed_manifest import SignedManifest
from protocol.simulated.virtual_time import run_virtual
from tests.benchmarks.harness import Line, arguments_for, finish
from tests.node.runs import TINY, Run, changed, tiny_run
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER

EPOCHS = 2
NUM_SHARDS, SHARD_SEQUENCES = 40, 512
SEQUENCE_TOKENS: int = TINY["inner.sequence_tokens"]
SHARD_TOKENS = SHARD_SEQUENCES * SEQUENCE_TOKENS
PEERS: dict[str, tuple[float, list[tuple[float, float | None]]]] = {
    "a": (2.0, [(0, 500), (800, 1500), (1700, None)]),
    "b": (4.0, [(0, None)]),
    "c": (4.0, [(200, 900), (1200, None)]),
    "d": (8.0, [(0, 1300)]),
    "e": (16.0, [(100, 700), (1000, None)]),
    "f": (32.0, [(0, 1100), (1400, None)]),
}
"""For each peer, the seconds of a step, and the times at which it comes and goes."""
ORGANISER_OFFLINE_S = (600.0, 1000.0)


def numbered_run(folder: Path) -> Run:
    """A run whose text repeats the pattern: 299, number of the shard, and the position in two digits."""
    signed, store = tiny_run(folder, inner__step_sequences=16, sync__round_s=60.0, sync__total_rounds=0)
    groups = np.arange(SHARD_TOKENS // 4)
    entries = []
    for shard in range(NUM_SHARDS):
        tokens = np.stack(np.broadcast_arrays(299, shard, groups // 256, groups % 256), axis=1)
        entries.append((str(store.put(tokens.astype(token_dtype(300)).tobytes())), SHARD_TOKENS))
    index = store.put(ShardIndex(tuple(entries)).pack())
    sizes = {"data__num_shards": NUM_SHARDS, "data__train_tokens": NUM_SHARDS * SHARD_TOKENS}
    manifest = changed((signed, store), data__index=index, **sizes)[0].manifest
    return SignedManifest.sign(RunLength(epochs=EPOCHS).applied_to(manifest), ORGANISER), store


@contextlib.contextmanager
def counting() -> Iterator[Tensor]:
    """Count how often each sequence is trained, [shards, sequences]."""
    counts = torch.zeros(NUM_SHARDS, SHARD_SEQUENCES)
    real = FullModelLearner.train

    def counted(
        learner: FullModelLearner, sequences: Tensor, must_pause: Callable[[], bool], *, lr_share: float
    ) -> Iterator[StepStats | None]:
        *_, stats = real(learner, sequences, lr_share=lr_share)
        assert stats is not None
        for row in sequences.tolist() if stats.tokens else []:
            offset = row.index(299)
            shard, high, low = row[offset + 1 : offset + 4]
            start = 4 * (256 * high + low) - offset
            counts[shard, start // SEQUENCE_TOKENS + 1] += 1  # the one token it predicts at a multiple of T
        yield stats

    with patch.object(FullModelLearner, "train", counted):
        yield counts


async def visit(swarm: VirtualSwarm, name: str) -> None:
    step_s, visits = PEERS[name]
    loop = asyncio.get_running_loop()
    began_s = loop.time()
    for comes_s, goes_s in visits:
        await asyncio.sleep(began_s + comes_s - loop.time())
        living = asyncio.create_task(swarm.live(name, step_s=step_s))
        await asyncio.wait([living], timeout=None if goes_s is None else goes_s - comes_s)
        if not living.done():
            swarm.stop(name)
        await living


async def train(swarm: VirtualSwarm) -> None:
    async with asyncio.TaskGroup() as tasks:
        async with swarm.organiser():
            visits = [tasks.create_task(visit(swarm, name)) for name in PEERS]
            await asyncio.sleep(ORGANISER_OFFLINE_S[0])
        await asyncio.sleep(ORGANISER_OFFLINE_S[1] - ORGANISER_OFFLINE_S[0])
        async with swarm.organiser():
            await asyncio.wait(visits)


def measure(folder: Path) -> Line:
    run = numbered_run(folder)
    swarm = VirtualSwarm(run, folder)
    for name in PEERS:
        (swarm.folder(name) / "blobs").mkdir()  # so that the peer gets no copy of the data
    with counting() as counts:
        run_virtual(train(swarm))
    per_shard = counts.mean(dim=1)
    shares = torch.bincount(counts.clamp(max=3).long().flatten(), minlength=4) / counts.numel()
    return {
        "shard_uses": {name: round(float(of(per_shard)), 3) for name, of in _STATISTICS.items()},
        "sequence_shares": {
            uses: round(float(share), 4) for uses, share in zip(("0", "1", "2", "3+"), shares, strict=True)
        },
        "last_rounds": {
            name: peer.progress.round for name, peer in swarm.peers.items() if swarm.summaries[name].finished
        },
        "late_shards": sum(len(swarm.events(name, "shard_late")) for name in PEERS),
    }


_STATISTICS: dict[str, Any] = {"min": torch.min, "mean": torch.mean, "max": torch.max}


def main() -> None:
    arguments = arguments_for(__doc__).parse_args()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        result = measure(Path(folder))
    for name, value in result.items():
        print(f"{name}: {value}")
    finish(result, arguments)


if __name__ == "__main__":
    main()
