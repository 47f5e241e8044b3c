"""Real stages of a small model on a simulated network, for the tests of pipelines."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Iterable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from types import TracebackType
from typing import Any, Self

import torch
from torch import Tensor

from model.architectures.initial_weights import initialise
from model.architectures.transformer import Stage, Transformer
from node.events import EventLog
from node.pipeline.passes.codec import ActivationCodec, ActivationFormat, FloatFormat
from node.pipeline.passes.forwarder import Uplink
from node.pipeline.passes.routing import Holder, StageMap
from node.pipeline.passes.server import StageServer
from node.pipeline.passes.terms import StageTerms
from node.pipeline.passes.worker import StageWorker
from protocol.identity import PeerId
from protocol.run.kinds import manifest_from_fields
from protocol.run.manifest import Manifest
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.transport import Transport
from tests.model.shapes import SIX_LAYERS
from tests.node.pipeline.records import RUN, peer_id
from tests.node.virtual_swarm import VirtualCompute, unbound

CONFIG = SIX_LAYERS
SEQUENCES, TOKENS = 2, 16
PER_MICROBATCH = SEQUENCES * TOKENS
STEP_S = 0.1
FORWARD, LOSS, BACKWARD = StageServer._run_forward, StageServer._run_loss, StageServer._run_backward
"""The functions that compute the passes, for `StallingCompute`."""


def staged_manifest(stages: int = 3, *, total_rounds: int = 0, **pipeline: Any) -> Manifest:
    """The manifest of a run with the model CONFIG. Its data does not exist. One stage gives a full model."""
    split = {"kind": "stages", "pipeline": {"stages": stages, "microbatch_sequences": SEQUENCES} | pipeline}
    return manifest_from_fields(
        {
            "name": "tiny",
            "organiser": peer_id(0),
            "model": CONFIG,
            "tokenizer": {"blob": "0" * 64},
            "data": {"kind": "files", "index": "0" * 64, "heldout": "0" * 64, "heldout_tokens": 512, "train_tokens": 0},
            "inner": {"lr": 0.01, "sequence_tokens": TOKENS, "step_sequences": 4, "steps_grow": False},
            "sync": {"total_s": 60 * total_rounds},
            "initial_state": {"sha256": "0" * 64},
        }
        | (split if stages > 1 else {})
    )


def microbatches(count: int) -> list[Tensor]:
    """Micro-batches of random token ids [B, T + 1], always the same."""
    generator = torch.Generator().manual_seed(7)
    return [torch.randint(CONFIG.vocab_size, (SEQUENCES, TOKENS + 1), generator=generator) for _ in range(count)]


class StallingCompute(VirtualCompute):
    """Every call takes STEP_S of virtual time.

    `stalls` holds additional seconds for a method such as FORWARD. They apply to its next call only.
    """

    def __init__(self) -> None:
        super().__init__(seconds_per_call=STEP_S)
        self.stalls: dict[object, float] = {}
        self._begun: dict[object, asyncio.Event] = defaultdict(asyncio.Event)

    async def run[**P, T](self, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T:
        method = unbound(function)
        self._begun[method].set()
        await asyncio.sleep(self.stalls.pop(method, 0.0))
        return await super().run(function, *args, **kwargs)

    async def begins(self, method: object) -> None:
        """Wait until this method has been called."""
        await self._begun[method].wait()


@dataclass(kw_only=True)
class StagePeer:
    """A peer of one stage, and its parts."""

    peer: PeerId
    stage: int
    transport: Transport
    worker: StageWorker
    server: StageServer
    compute: StallingCompute
    uplink: Uplink


class Pipeline:
    """Peers that train a model in stages. All peers of a stage have the same weights.

    Args:
        num_stages: the number of stages.
        replicas: the number of peers in each stage.
        fixed_stages: the number of first stages that may not be skipped.
        codec: a value of `pipeline.codec`; by default nothing is rounded.
        latency_s: of every link.
        transports: one for each peer, in the order of the stages; by default on a simulated network.
        terms: settings that differ from the defaults of `StageTerms`.
    """

    def __init__(
        self,
        num_stages: int,
        *,
        replicas: int = 1,
        fixed_stages: int = 1,
        codec: str | None = None,
        latency_s: float = 0.01,
        transports: Iterable[Transport] | None = None,
        **terms: Any,
    ) -> None:
        self.network, self.num_stages = MemoryNetwork(link=LinkSpec(latency_s=latency_s)), num_stages
        self.stages = StageMap(num_stages=num_stages, fixed_stages=fixed_stages)
        options: dict[str, Any] = {"slots": 4, "hop_timeout_s": 5.0} | terms
        shape = (SEQUENCES, TOKENS, CONFIG.hidden_size)
        exact = FloatFormat(shape, torch.float32)
        formats = ActivationCodec.named(codec, shape) if codec else ActivationCodec(ActivationFormat(exact), exact)
        self._terms = StageTerms(run=RUN, codec=formats, **options)
        own = (MemoryTransport(self.network, peer_id(number)) for number in range(num_stages * replicas))
        places = [stage for stage in range(num_stages) for _ in range(replicas)]
        self.peers = [self._peer(stage, transport) for stage, transport in zip(places, transports or own, strict=True)]
        self.stages.update({peer.peer: Holder(stage=peer.stage) for peer in self.peers})
        self._exit = AsyncExitStack()

    def _peer(self, stage: int, transport: Transport) -> StagePeer:
        part, compute = Stage(CONFIG, stage, self.num_stages), StallingCompute()
        initialise(part, seed=3)
        worker = StageWorker(part)
        uplink = Uplink()
        server = StageServer(
            self._terms,
            transport=transport,
            compute=compute,
            worker=worker,
            stages=self.stages,
            events=EventLog(),
            uplink=uplink,
        )
        return StagePeer(
            peer=transport.peer_id,
            stage=stage,
            transport=transport,
            worker=worker,
            server=server,
            compute=compute,
            uplink=uplink,
        )

    def at(self, stage: int, replica: int = 0) -> StagePeer:
        """A peer of this stage."""
        return [peer for peer in self.peers if peer.stage == stage][replica]

    def put_on_one_machine(self, *peers: StagePeer) -> None:
        """Each other peer has a machine of its own."""
        machines = {peer.peer: peer_id(99) for peer in peers}
        self.stages.update({p.peer: Holder(stage=p.stage, machine=machines.get(p.peer, p.peer)) for p in self.peers})

    def path(self, *stages: int) -> list[PeerId]:
        """A path through the first peers of these stages."""
        return [self.at(stage).peer for stage in stages]

    def counted(self) -> list[int]:
        """For each stage, how many micro-batches its peers have counted in their gradients, all together."""
        tokens = [sum(p.worker.num_tokens for p in self.peers if p.stage == stage) for stage in range(self.num_stages)]
        return [num_tokens // PER_MICROBATCH for num_tokens in tokens]

    async def train(self, *paths: list[PeerId]) -> list[Any]:
        """Send a micro-batch along each path, all at the same time. Returns the loss of each, or its error."""
        servers = {peer.peer: peer.server for peer in self.peers}
        sent = zip(microbatches(len(paths)), paths, strict=True)
        return await asyncio.gather(
            *(servers[path[0]].train(batch, path=path) for batch, path in sent), return_exceptions=True
        )

    def gradients(self) -> dict[str, Tensor]:
        """The mean gradients of the first peer of each stage, by parameter names of the unsplit model."""
        assert all(self.at(stage).worker.end_iteration() for stage in range(self.num_stages))
        parts = [self.at(stage).worker.stage for stage in range(self.num_stages)]
        return {name: p.grad for part in parts for name, p in part.named_parameters() if p.grad is not None}

    async def __aenter__(self) -> Self:
        for peer in self.peers:
            await self._exit.enter_async_context(peer.transport)
            self._exit.push_async_callback(peer.server.close)
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc: BaseException | None, tb: TracebackType | None
    ) -> None:
        await self._exit.aclose()


def full_model(seed: int = 3) -> Transformer:
    """The unsplit model, by default with the same weights as the stages."""
    whole = Transformer(CONFIG)
    initialise(whole, seed=seed)
    return whole


def whole_gradients(count: int) -> tuple[float, dict[str, Tensor]]:
    """The mean loss and the gradients of the unsplit model for `microbatches(count)`."""
    whole = full_model()
    loss = torch.stack([whole.loss(batch) for batch in microbatches(count)]).mean()
    loss.backward()  # type: ignore[no-untyped-call]
    return loss.item(), {name: p.grad for name, p in whole.named_parameters() if p.grad is not None}
