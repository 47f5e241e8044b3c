"""An organiser posts a link, and a crowd follows it.

The run is one epoch that all peers together could train in 15 minutes. Volunteers have 15,000 to 45,000 tokens/s and
20 Mbit/s, and arrive within 10 minutes. Every fourth one leaves once for 3 minutes. The organiser has 100 GFLOPS and
50 Mbit/s. If the page shows less than 60 % after 30 minutes, the organiser runs `finish`.
"""

import asyncio
import gc
import logging
import os
import random
import resource
import shutil
import tempfile
import time
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch

from bootstrap.controls import Controls
from bootstrap.serve import ServeOptions, serve
from node.events import EventLog
from node.limits.settings import BYTES_PER_MBIT
from node.peer.options import PeerOptions
from node.peer.peer import Peer
from node.status.status_node import StatusNode
from node.storage.home import Home, blobs_of, keep_manifest
from node.swarm.swarm_node import LocalResources
from protocol.deadlines import HEARTBEAT_S
from protocol.discovery.directory import validate_entry
from protocol.errors import LlmNodeError, first_leaf
from protocol.identity import BlobId, Identity, PeerId
from protocol.run.invitations import Ticket
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.attacks.pests import Pests
from tests.benchmarks.results import Figures
from tests.benchmarks.scale_runs import fakes
from tests.benchmarks.scale_runs.event_loop import IS_METERED, MeteredLoop, OwnIncoming
from tests.benchmarks.scale_runs.observer import CrowdObserver, now_min, trace
from tests.benchmarks.scale_runs.pests import CrowdPests
from tests.protocol.samples import ORGANISER, ticket

PEER_TOKENS_PER_S = 30_000
PEER_MBIT = 20
ORGANISER_TOKENS_PER_S = 167
ORGANISER_MBIT = 50
PEST_MBIT = 1000
MAX_PEERS_WITHOUT_MIRROR = 32


@dataclass(frozen=True, kw_only=True)
class CrowdStory:
    """The first `num_trusted` peers are trusted. tests/benchmarks/scale.py explains the other settings."""

    num_peers: int
    num_trusted: int
    has_pests: bool
    work_min: float
    limit_min: float
    seed: int
    events: str


def play(story: CrowdStory) -> Figures:
    torch.set_num_threads(1)
    torch.manual_seed(story.seed)
    max_files, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(max_files + 16 * story.num_peers, hard_limit), hard_limit))
    gc.freeze()
    gc.set_threshold(100_000, 50, 100)  # collecting garbage takes long with the objects of hundreds of peers
    in_memory = Path("/dev/shm")
    has_room = in_memory.is_dir() and shutil.disk_usage(in_memory).free > story.num_peers * 20e6
    loop = MeteredLoop()
    with (
        tempfile.TemporaryDirectory(prefix="scale-", dir=in_memory if has_room else None) as folder,
        asyncio.Runner(loop_factory=lambda: loop) as runner,
    ):
        figures = runner.run(_Crowd(story, Path(folder)).run())
    return figures | {"organiser_cpu_s": round(loop.metered_s, 1), "cpu_s": round(time.process_time())}


class _Crowd:
    def __init__(self, story: CrowdStory, folder: Path) -> None:
        self._story = story
        self._folder = folder
        self._work_s = 60 * story.work_min
        self._prepared = blobs_of(folder / "prepared")
        real_tokens = story.num_peers * PEER_TOKENS_PER_S * self._work_s
        self._signed = fakes.scaled_run(self._prepared, real_tokens=real_tokens, uplink_mbit=PEER_MBIT)
        self._manifest = self._signed.manifest
        self._public_ticket = ticket("crowd", kind="public", run=self._manifest.run_id)
        self._home = Home.at(folder / "organiser")
        self._mbit = {ORGANISER.peer_id: ORGANISER_MBIT}
        uplinks = fakes.ScaledUplinks(lambda peer: BYTES_PER_MBIT * self._mbit.get(peer, PEER_MBIT))
        link = LinkSpec(latency_s=fakes.ROUND_TRIP_S / 2)
        self._network = MemoryNetwork(seed=story.seed, link=link, uplinks=uplinks)
        run_sequences = self._manifest.data.num_shards * fakes.SHARD_SEQUENCES
        self._observer = CrowdObserver(uplinks, run_sequences=run_sequences, events=story.events)

    async def run(self) -> Figures:
        async with asyncio.TaskGroup() as tasks:
            others = [tasks.create_task(work) for work in (self._serve(), self._give_commands(), self._trace())]
            others += [tasks.create_task(self._attack())] if self._story.has_pests else []
            crowd = [tasks.create_task(self._volunteer(number)) for number in range(self._story.num_peers)]
            while not all(task.done() for task in crowd) and now_min() < self._story.limit_min:
                await asyncio.sleep(HEARTBEAT_S)
                self._observer.poll()
            figures = self._observer.figures()
            for task in [*crowd, *others]:
                task.cancel()
        return figures

    async def _trace(self) -> None:
        while True:
            await asyncio.sleep(60.0)
            self._observer.trace_minute()

    async def _attack(self) -> None:
        logging.getLogger("protocol.blobs.transfer").setLevel(logging.ERROR)  # it would name each spoiled proof
        await asyncio.sleep(HEARTBEAT_S)
        organiser = self._observer.organiser

        def newest_weights(peer: PeerId) -> str | None:
            record = organiser.directory.trainers.get(peer)
            approved = organiser.facts.control.approved
            refs = record.snapshots if record else approved.parts if approved else []
            return refs[-1].root if refs else None

        trusted = [ORGANISER.peer_id, *(self._identity(number).peer_id for number in range(self._story.num_trusted))]
        pests = Pests(self._network, self._manifest, self._public_ticket)
        self._mbit[pests.holder_identity().peer_id] = PEST_MBIT
        await CrowdPests(
            pests,
            folder=self._folder / "pests",
            baits={peer: partial(newest_weights, peer) for peer in trusted},
            level=lambda: organiser.directory.layout.levels.unverified,
        ).run()

    def _identity(self, number: int) -> Identity:
        return Identity.generate(random.Random(f"{self._story.seed} {number}").randbytes(32))

    async def _give_commands(self) -> None:
        await asyncio.sleep(HEARTBEAT_S)
        controls = Controls(self._home, self._manifest, ORGANISER, unix_time=self._network.now_s)
        if self._story.num_peers > MAX_PEERS_WITHOUT_MIRROR:
            controls.set_mirrors(["https://mirror.invalid"])
        await asyncio.sleep(self._work_s + 900.0)
        if self._observer.done_fraction() < 0.6:
            self._observer.errors["the organiser ran `finish`"] += 1
            controls.finish(in_s=60.0)

    async def _serve(self) -> None:
        def new_node(*args: Any, **kwargs: Any) -> StatusNode:
            self._observer.organiser = StatusNode(*args, **kwargs)
            return self._observer.organiser

        folder = self._home.run(self._manifest.run_id)
        shutil.copytree(self._prepared.root, folder / "blobs", copy_function=os.link)
        keep_manifest(folder, self._signed)
        IS_METERED.set(True)
        resources = self._resources(ORGANISER, folder, None)
        compute = fakes.ScaledCompute(ORGANISER_TOKENS_PER_S)
        options = ServeOptions(device="cpu")
        async with resources.transport:
            serving = serve(self._home, self._signed, resources, compute=compute, options=options, node_type=new_node)
            await asyncio.create_task(serving)  # only a new task is metered

    async def _volunteer(self, number: int) -> None:
        story = self._story
        dice = random.Random(f"{story.seed} {number}")
        own = Identity.generate(dice.randbytes(32))
        compute = fakes.ScaledCompute(PEER_TOKENS_PER_S * (dice.uniform(0.5, 1.5) if number else 1.0))
        invited = ticket() if number < story.num_trusted else self._public_ticket
        folder = self._folder / str(number)
        for blob in self._manifest.blobs:
            blobs_of(folder).take_from(self._prepared, BlobId(blob))
        await asyncio.sleep(5.0 + self._work_s * 2 / 3 * number / story.num_peers)
        try:
            if number % 4 == 3:
                stay_s = self._work_s * dice.uniform(1 / 3, 2 / 3)
                if not await self._take_part(self._resources(own, folder, invited), compute, stay_s=stay_s):
                    return
                await asyncio.sleep(self._work_s / 5)
            await self._take_part(self._resources(own, folder, invited), compute, stay_s=60 * story.limit_min)
        except* LlmNodeError as errors:
            trace(f"    {own.peer_id[-4:]} has failed: {first_leaf(errors)}")
            self._observer.errors[str(first_leaf(errors))[:80]] += 1

    async def _take_part(self, resources: LocalResources, compute: fakes.ScaledCompute, *, stay_s: float) -> bool:
        """Run one `join`; returns whether its owner has stopped it."""
        own = resources.identity.peer_id
        trainer_type = partial(fakes.NoiseTrainer, compute=compute, on_step=partial(self._observer.note_step, own))
        async with resources.transport:
            options = PeerOptions(threads=1, trainer_type=trainer_type)
            peer = Peer(self._signed, resources, compute=compute, options=options)
            self._observer.note_arrival(peer)
            stopping = asyncio.get_running_loop().call_later(stay_s, peer.stop)
            try:
                return (await peer.run()).is_stopped
            finally:
                stopping.cancel()
                self._observer.note_departure(own)

    def _resources(self, own: Identity, folder: Path, invited: Ticket | None) -> LocalResources:
        events = EventLog()
        events.listen(partial(self._observer.note_event, own.peer_id))
        transport = MemoryTransport(self._network, own.peer_id, validator=validate_entry)
        transport.incoming = OwnIncoming(transport.traffic)
        return LocalResources(
            identity=own,
            certificate=None if invited is None else invited.certify(own.peer_id),
            transport=transport,
            store=blobs_of(folder),
            events=events,
            folder=folder,
            clock=self._network.new_clock(),
            mirrors_type=partial(fakes.StoreMirrors, source=self._prepared),
        )
