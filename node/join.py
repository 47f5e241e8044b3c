"""`llm-node join`: connects to the network, enters the run (find_run.py), and starts a peer."""

import asyncio
import contextlib
import json
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import psutil

from model.training.initial_model import model_shapes
from model.training.privacy import check_noise
from node.checkpoints.disk_check import check_blobs, check_large_files, repair_small_files
from node.choose_devices import choose_devices
from node.computing.compute import ThreadCompute
from node.events import EventLog
from node.limits.monitor import LimitsMonitor
from node.peer.find_run import JoinRequest, enter_run
from node.peer.old_runs import remove_old_runs
from node.peer.options import PeerOptions
from node.peer.pausing import wait_for_quota
from node.peer.peer import Participant
from node.peer.summary import Summary
from node.pipeline.machine import new_peer
from node.storage.home import Home, blobs_of, keep_manifest, read_list
from node.storage.layout import RunFile
from node.swarm.swarm_node import LocalResources
from protocol.discovery.directory import validate_entry
from protocol.helpers.state_files import write_state
from protocol.identity import Identity, hold_identity
from protocol.libp2p.process import DaemonConfig
from protocol.libp2p.transport import Libp2pTransport
from protocol.run.gate import Gate
from protocol.run.invitation_link import InvitationLink
from protocol.run.signed_manifest import SignedManifest


async def join(
    home: Home,
    config: DaemonConfig,
    peer_options: PeerOptions,
    *,
    link: InvitationLink | None = None,
    events: EventLog,
    monitor: LimitsMonitor,
    on_start: Callable[[Participant], Awaitable[None]],
) -> Summary:
    """Join a run and take part until it ends or the peer is stopped.

    Args:
        config: `initial_peers` are tried in order. If there are none, the latest run of this home is continued.
        link: the owner's invitation link. Its addresses must be among the `initial_peers`.
        monitor: the owner's limits, which must be `running`.
        on_start: called with the peer before it runs, so that the caller can display and stop it.

    Raises:
        UserError: no node answers, the manifest is invalid, this peer is not invited, or this machine cannot take part.
    """
    with hold_identity(home.identity):
        identity = Identity.load_or_create(home.identity)
        repair_small_files(home)
        await wait_for_quota(monitor, events)
        given = tuple(config.initial_peers)
        request = JoinRequest(home, given, link, peer_options)
        config = replace(
            config,
            initial_peers=request.addresses,
            cached_peers=request.cached_addresses,
            link_relays=link.relays if link else (),
            public_nodes_file=home.public_nodes,
        )
        transport = Libp2pTransport(
            identity=identity,
            config=config,
            validator=validate_entry,
            report=lambda text: events.info("public_relays", text),
        )
        monitor.watch(transport.traffic)
        events.info("connecting", "Connecting to the swarm")
        gate = Gate(transport)
        if certificates := request.certificates(identity.peer_id):
            gate.present(identity, certificates[0])  # now, because nodes and relays ask for it first
        async with transport:
            signed, certificate = await enter_run(transport, request, events=events)
            gate.present(identity, certificate)
            folder = _remember_run(home, signed, given)
            events.write_to(folder / RunFile.EVENTS)
            addresses = await transport.addresses()
            text = f"This peer's address is {addresses[0]}" if addresses else "Listening for other peers"
            events.info("listening", text, addresses=addresses)
            if peer_options.noise:
                check_noise(signed.manifest, peer_options.noise)
            if signed.manifest.transformers and not peer_options.script:
                await asyncio.to_thread(model_shapes, signed.manifest, None)  # the first call takes seconds
            options = peer_options if peer_options.script else choose_devices(signed.manifest, peer_options)
            store = blobs_of(folder)
            store.remove_leftovers()
            remove_old_runs(home, current=signed.manifest.run_id, own=identity.peer_id, events=events)
            await check_blobs(store, signed.manifest.blobs)  # so that damaged ones are downloaded like missing ones
            resources = LocalResources(
                identity=identity,
                certificate=certificate,
                transport=transport,
                store=store,
                events=events,
                folder=folder,
            )
            with contextlib.closing(ThreadCompute()) as compute:
                age_s = time.time() - psutil.Process().create_time()
                options = replace(options, age_s=age_s)
                peer = new_peer(signed, resources, compute=compute, options=options, monitor=monitor)
                await on_start(peer)
                checking = asyncio.create_task(check_large_files(store, folder, checked=signed.manifest.blobs))
                try:
                    return await peer.run()
                finally:
                    checking.cancel()


def _remember_run(home: Home, signed: SignedManifest, via: tuple[str, ...]) -> Path:
    folder = home.run(signed.manifest.run_id)
    keep_manifest(folder, signed)
    known = read_list(folder / RunFile.VIA)
    if not set(via) <= set(known):
        with contextlib.suppress(OSError):  # without this file, joining again needs --peer
            write_state(folder / RunFile.VIA, json.dumps([*dict.fromkeys([*via, *known])][:32]).encode())
    return folder
