"""What is faked, so that hundreds of peers fit into one process. All other code is that of real nodes.

- Sizes. Weights, tokens, leaves and chunks are `scale()` times fewer than those of `100m`, and cost their full size on
  the uplink. Messages and records have their real size. Peers have the tokenizer and the list of shards from the start.
- Training. A step adds noise to the weights, and marks its sequences in them. All losses are constant, except that a
  marked sequence has a slightly lower one. So the real audit passes peers that train what they claim.
- Computing takes the virtual time that its real tokens would take. Starting Python, compiling, hashing and disks take none.
- The network is that of protocol/simulated. It has no routers, relays, packet loss or limits on downloads.
  Messages overtake bulk data, and bulk data has no headers.
  DHT searches always find the nearest nodes.
- A mirror sends each file at MIRROR_BYTES_PER_S, however many peers ask.
"""

import asyncio
import contextlib
import os
from collections.abc import Callable, Generator, Mapping, Sequence
from dataclasses import replace
from typing import Any, cast

import numpy as np
import torch
from torch import Tensor

from averaging.config import DEFAULT_CONFIG
from bootstrap.checkpoints import model_check, sampler
from bootstrap.creation.data_defaults import HELDOUT_TOKENS
from bootstrap.creation.defaults import snapshot_interval_s
from bootstrap.creation.new_run import with_initial_state
from model.architectures.presets import PRESETS
from model.data.shards import ShardIndex
from model.evaluate import LossSum
from model.training.recipe import PLAIN_RECIPE
from model.training.trainer import FullModelTrainer, StepStats
from node.audits.proof import AuditModel, audited_span
from node.computing.compute import Compute, release_freed_memory
from node.peer.choose_recipe import choose_recipe
from node.status.document import MAX_PROMPTS
from protocol.blobs.mirrors import Mirrors
from protocol.blobs.store import LEAF_BYTES, BlobStore
from protocol.blobs.transfer import BLOB_PROTOCOL
from protocol.identity import BlobId, PeerId
from protocol.run.kinds import FullModelManifest
from protocol.run.manifest import DataSpec, InitialStateSpec, InnerSpec, ModelSpec, SyncSpec, TokenizerSpec
from protocol.run.signed_manifest import SignedManifest
from protocol.run.sizes import exchange_plan
from protocol.scale_model import scale
from protocol.simulated.uplinks import Uplinks
from tests.protocol.samples import ORGANISER

MODEL = ModelSpec(
    family="qwen3", vocab_size=260, hidden_size=64, intermediate_size=336, num_layers=1, num_heads=2, num_kv_heads=2
)
SEQUENCE_TOKENS = 16
SHARD_SEQUENCES = 30
SHARD_TOKENS = SEQUENCE_TOKENS * (SHARD_SEQUENCES + 1) + 1
"""A shard nearly fills one leaf, as a real one does."""
STEP_SEQUENCES = 16
REAL_SEQUENCE_TOKENS = 1024
LOSS = 3.0
CALL_S = 0.05
"""The time of a computation without tokens, such as averaging."""
ROUND_TRIP_S = 0.06
HEADER_BYTES = 80
"""What TCP/IP, encryption and multiplexing add to a message."""
MIRROR_BYTES_PER_S = 10e6
_SEPARATOR = 256
_NUM_MARKS = DEFAULT_CONFIG.defence.audit.max_weights
"""The marks are in the weights that a proof covers."""
_NOISE = 0.005 * torch.randn(1 << 20, generator=torch.Generator().manual_seed(0))


def scaled_run(store: BlobStore, *, real_tokens: float, uplink_mbit: float) -> SignedManifest:
    """One epoch, with the default snapshot interval, and with the rounds of 60 s that a run of days has."""
    assert abs(MODEL.num_parameters * scale() / PRESETS["100m"].num_parameters - 1.0) < 0.01
    num_shards = max(1, round(real_tokens / scale() / (SHARD_SEQUENCES * SEQUENCE_TOKENS)))
    index = ShardIndex(tuple((store.put(_shard(number)), SHARD_TOKENS) for number in range(num_shards)))
    data = DataSpec(
        kind="files",
        index=store.put(index.pack()),
        heldout=store.put(bytes(66)),
        heldout_tokens=33,
        train_tokens=num_shards * SHARD_TOKENS,
        num_shards=num_shards,
    )
    draft = FullModelManifest(
        name="crowd",
        organiser=ORGANISER.peer_id,
        model=MODEL,
        tokenizer=TokenizerSpec(blob=store.put(b"{}")),
        data=data,
        inner=InnerSpec(lr=0.01, sequence_tokens=SEQUENCE_TOKENS, step_sequences=STEP_SEQUENCES, steps_grow=False),
        sync=SyncSpec(total_tokens=data.train_tokens, uplink_mbit=uplink_mbit / scale()),
        initial_state=InitialStateSpec(seed=0, sha256="0" * 64),
    )
    sync = draft.sync.model_copy(update={"snapshot_interval_s": snapshot_interval_s(draft)})
    signed = SignedManifest.sign(with_initial_state(draft.model_copy(update={"sync": sync})), ORGANISER)
    return SignedManifest.unpack(signed.pack())


def _shard(number: int) -> bytes:
    """Each group of four tokens has a separator and the number of its sequence in the dataset."""
    tokens: list[int] = []
    for place in range(0, SHARD_TOKENS, 4):
        sequence = number * SHARD_SEQUENCES + place // SEQUENCE_TOKENS % SHARD_SEQUENCES
        tokens += [_SEPARATOR, *sequence.to_bytes(3)]
    return np.array(tokens[:SHARD_TOKENS], dtype="<i2").tobytes()


def _numbers_of(sequences: Tensor) -> list[int]:
    return [int.from_bytes(row[row.index(_SEPARATOR) + 1 :][:3]) for row in sequences.tolist()]


class ScaledCompute(Compute):
    """A device that trains this many real tokens per second. Other work interrupts a step, and delays it."""

    def __init__(self, tokens_per_s: float) -> None:
        self.tokens_per_s = tokens_per_s
        self._step_s = 0.0
        self._call_s = 0.0
        """The time of the present call's forward passes."""
        self._free_at_s = 0.0
        self._other_work_s = 0.0

    def count_step(self, real_tokens: int) -> None:
        self._step_s = real_tokens / self.tokens_per_s

    def count_forward(self, real_tokens: int) -> None:
        self._call_s += real_tokens / 3 / self.tokens_per_s

    def loss_with(self, sequences: Tensor, values: Tensor) -> float:
        """The loss with other values for some weights. Loss checks have many tiny sequences, but two real ones."""
        self.count_forward(min(len(sequences), 2) * REAL_SEQUENCE_TOKENS)
        if len(values) != _NUM_MARKS:
            return LOSS
        return LOSS - 0.01 * float(values[_numbers_of(sequences)[0] % _NUM_MARKS])

    async def run[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        return (await self.timed(function, *args, **kwargs))[0]

    async def timed[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> tuple[T, float]:
        self._step_s = self._call_s = 0.0
        result = cast(T, self._call(function, *args, **kwargs))
        if seconds := self._step_s:
            left_s = seconds
            while left_s > 0.0:
                before_s = self._other_work_s
                await asyncio.sleep(left_s)
                left_s = self._other_work_s - before_s
        else:
            seconds = self._call_s or CALL_S
            now_s = asyncio.get_running_loop().time()
            self._other_work_s += seconds
            self._free_at_s = max(self._free_at_s, now_s) + seconds
            await asyncio.sleep(self._free_at_s - now_s)
        return result, seconds

    def _call(self, function: Callable[..., object], *args: object, **kwargs: object) -> object:
        """The bootstrap node has no trainer, so its uses of the model are faked here."""
        if function is model_check.full_model_loss:
            self.count_forward(model_check.MAX_TOKENS)
            return LOSS
        if function is sampler.write_samples:
            self._call_s = MAX_PROMPTS * sampler.PROMPT_S
            return []
        if function is choose_recipe:
            return PLAIN_RECIPE
        if function is release_freed_memory:
            return None
        result = function(*args, **kwargs)
        return replace(result, loss_with=self.loss_with) if isinstance(result, AuditModel) else result


class NoiseTrainer(FullModelTrainer):
    """Learns nothing. After each step, `on_step` gets the numbers of its sequences."""

    def __init__(self, *args: Any, compute: ScaledCompute, on_step: Callable[[list[int]], None], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._compute = compute
        self._on_step = on_step
        num_slices = exchange_plan(self.manifest).num_slices
        self._audited = audited_span(
            self.backend.flat.shapes, num_slices=num_slices, config=DEFAULT_CONFIG.defence.audit
        )

    def step(self, sequences: Tensor, **_: object) -> Generator[None, None, StepStats]:
        tokens = len(sequences) * SEQUENCE_TOKENS
        self._compute.count_step(tokens * scale())
        yield
        numbers = _numbers_of(sequences)
        theta = self.backend.flat.theta
        start = hash((*numbers, self._compute.tokens_per_s)) % (len(_NOISE) - len(theta))
        theta.mul_(0.97).add_(_NOISE[start : start + len(theta)])
        theta.numpy()[self._audited][[number % _NUM_MARKS for number in numbers]] += 0.03
        self._on_step(numbers)
        return StepStats(loss=LOSS, tokens=tokens)

    def heldout_losses(self, weights: Mapping[str, Tensor] | None = None, **_: object) -> dict[str, LossSum]:
        self._compute.count_forward(HELDOUT_TOKENS)
        return {"": LossSum(LOSS, 1)}

    def loss_with(self, sequences: Tensor, *, span: slice, values: Tensor) -> float:
        return self._compute.loss_with(sequences, values)


class ScaledUplinks(Uplinks):
    """Charges real sizes, for the kinds `exchanges`, `weights` (snapshots and proofs), `data`, `messages` and `dht`."""

    async def send(self, peer: PeerId, protocol: str, data: bytes | memoryview) -> int:
        if (kind := _kind_of(protocol, data)) == "messages":
            await self[peer].send_message(HEADER_BYTES + len(data), kind=kind)
            return len(data) // scale()
        await self[peer].send_bulk(len(data) * scale(), kind=kind)
        return len(data)


def _kind_of(protocol: str, data: bytes | memoryview) -> str:
    if not isinstance(data, memoryview):
        return "messages"
    if protocol != BLOB_PROTOCOL:
        return "exchanges"
    whole_bytes = memoryview(data.obj).nbytes
    if whole_bytes == 2 * SHARD_TOKENS:
        return "data"
    # A leaf list is either longer than a leaf, or has only a few hashes.
    return "weights" if LEAF_BYTES // 8 < whole_bytes <= LEAF_BYTES else "messages"


class StoreMirrors(Mirrors):
    """Each mirror of the run has the blobs of `source`."""

    def __init__(self, *args: Any, source: BlobStore, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._source = source

    async def try_to_fetch(self, blob: BlobId, *, urls: Sequence[str], max_bytes: int) -> None:
        if urls and not self._store.has(blob):
            await asyncio.sleep(4 * ROUND_TRIP_S + LEAF_BYTES * scale() / MIRROR_BYTES_PER_S)
            with contextlib.suppress(FileExistsError):
                os.link(self._source.path(blob), self._store.path(blob))
