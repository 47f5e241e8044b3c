"""`llm-node bootstrap`: the node that peers join a run through.

It publishes the signed manifest and the control record, provides the tokenizer and the data shards, relays connections to
peers behind firewalls, and serves the status page. It also approves and keeps checkpoints, so that the organiser gets the
model and can roll the run back. It audits public peers, but it does not train, and the peers can continue without it.
"""

import asyncio
import contextlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby
from pathlib import Path

from bootstrap.amendments.length_setter import LengthSetter
from bootstrap.amendments.pace_setter import PaceSetter
from bootstrap.checkpoints.approval import DEFAULT_BUDGET_BYTES, Approval
from bootstrap.checkpoints.auditing import checkpoint_weights
from bootstrap.checkpoints.machine_use import MachineUse
from bootstrap.checkpoints.private_text import private_tokens
from bootstrap.checkpoints.sampler import Sampler
from bootstrap.controls import Controls
from bootstrap.data.blob_repair import BlobRepair
from bootstrap.data.later_parts import LaterParts
from bootstrap.link_addresses import link_addresses, store_link_addresses
from bootstrap.reach import ReachWatch, RelayContact
from bootstrap.restarting.edited_manifest import published_runs
from bootstrap.restarting.recovery import manifest_of_peers, restore_from_peers
from bootstrap.restarting.run_opening import ManifestSource, compare_with_peers, local_manifest, open_run
from bootstrap.starter import Starter
from bootstrap.status.curve_logs import writing_curves
from bootstrap.status.join_instructions import JoinInstructionsKeeper
from bootstrap.status.swarm_watch import SwarmWatch
from bootstrap.timekeeper import Timekeeper
from node.audits.auditor import Auditor
from node.checkpoints.disk_check import repair_small_files
from node.computing.compute import Compute, ThreadCompute
from node.computing.device_choice import usable_device
from node.data.initial_files import fetch_initial_files
from node.events import EventLog
from node.learners.script.custom_weights import fetch_custom_weights
from node.status.page_address import PageAddress
from node.status.status_node import StatusNode
from node.storage.home import (
    Home,
    blobs_of,
    read_list,
)
from node.storage.layout import RunFile
from node.swarm.announcement import Announcement
from node.swarm.progress import Progress
from node.swarm.swarm_node import LocalResources
from protocol.discovery.checkup import Checkups
from protocol.discovery.directory import validate_entry
from protocol.identity import BlobId, Identity, PeerId, hold_identity
from protocol.libp2p.addresses import is_behind_router
from protocol.libp2p.process import ROUTER_S, DaemonConfig
from protocol.libp2p.transport import Libp2pTransport
from protocol.run.gate import Gate
from protocol.run.invitation_link import InvitationLink, join_template
from protocol.run.membership import why_no_audits
from protocol.run.multiplexing import Multiplexer
from protocol.run.records import MAX_LAGGING_SITES
from protocol.run.run_facts import RunFacts
from protocol.run.signed_manifest import SignedManifest


@dataclass(frozen=True, slots=True, kw_only=True)
class ServeOptions:
    """Choices of the organiser.

    Args:
        http: the address of the status page, or None.
        name: shown on the status page.
        budget_bytes: disk space for approved checkpoints.
        tensorboard: the folder for the run's curves, or None.
        wandb: the project of Weights & Biases for the same curves, or None.
        is_new_run: whether an edited manifest may start a new run.
        relay: the addresses of a relay server for the run.
        device: the torch device for loss checks, samples and audits, or `auto`.
        shares_secrets: see `Controls.share_secrets`.
    """

    http: PageAddress | None = None
    name: str = ""
    budget_bytes: int = DEFAULT_BUDGET_BYTES
    tensorboard: Path | None = None
    wandb: str | None = None
    is_new_run: bool = False
    relay: Sequence[str] = ()
    device: str = "auto"
    shares_secrets: bool = False


async def serve_run(
    home: Home, source: ManifestSource, config: DaemonConfig, options: ServeOptions, *, events: EventLog
) -> None:
    """Run a bootstrap node until this is cancelled.

    Raises:
        UserError: the manifest is invalid or was edited, the port is taken, or torch cannot use the device.
    """
    if options.device != "auto":
        usable_device(options.device)
    with hold_identity(home.identity):
        identity = Identity.load_or_create(home.identity)
        repair_small_files(home)
        signed = local_manifest(home, source, identity, is_new_run=options.is_new_run)
        link = source if isinstance(source, InvitationLink) else None
        transport = Libp2pTransport(
            identity=identity,
            config=replace(config, link_relays=link.relays if link else (), public_nodes_file=home.public_nodes),
            validator=validate_entry,
            report=lambda text: events.info("public_relays", text),
        )
        Gate(transport).present(identity, None)  # refuses all peers until the node has its own gate
        # If this node has moved, its peers do not know the new address. The transport dials them in the background.
        cached = [] if signed is None else read_list(home.run(signed.manifest.run_id) / RunFile.PEERS)
        for peer, known in groupby(cached, lambda address: address.rpartition("/")[2]):
            await transport.learn(PeerId(peer), list(known))
        async with transport:
            is_first_run = not (options.is_new_run or published_runs(home, identity.peer_id))
            asks_peers = signed is None or (is_first_run and bool(config.initial_peers))
            ask = partial(manifest_of_peers, home, transport, addresses=config.initial_peers, link=link, events=events)
            if signed is None:
                signed = await ask()
            elif asks_peers and isinstance(source, Path):
                await compare_with_peers(source, signed.manifest, ask())
            folder = open_run(home, signed, source, asks_peers=asks_peers)
            events.write_to(folder / RunFile.EVENTS)
            for _ in range(ROUTER_S if config.port_mapping and not (config.announce or options.relay) else 0):
                if not is_behind_router(await transport.addresses()):
                    break
                await asyncio.sleep(1.0)
            resources = LocalResources(
                identity=identity,
                certificate=None,
                transport=transport,
                store=blobs_of(folder),
                events=events,
                folder=folder,
            )
            with contextlib.closing(ThreadCompute()) as compute:
                await serve(home, signed, resources, compute=compute, options=options)


async def serve(
    home: Home,
    signed: SignedManifest,
    resources: LocalResources,
    *,
    compute: Compute,
    options: ServeOptions,
    node_type: Callable[..., StatusNode] = StatusNode,
) -> None:
    """Run the services of a bootstrap node until this is cancelled. `compute` runs the checks of the checkpoints."""
    manifest, transport, events = signed.manifest, resources.transport, resources.events
    controls = Controls(home, manifest, resources.identity, unix_time=resources.unix_time)
    controls.check_may_sign()
    facts = RunFacts(manifest)
    announcement = Announcement(
        run=manifest.run_id,
        peer=resources.identity.peer_id,
        name=options.name,
        facts=facts,
        progress=Progress(traffic=transport.traffic),
        unix_time=resources.unix_time,
        role="bootstrap",
        state="serving",
    )
    announcement.wants_state = controls.file.is_awaited  # so that peers with the final model stay for a restored home
    node = node_type(signed, resources, announcement=announcement, http=options.http)
    node.awaits_curve = controls.file.is_awaited
    node.membership.guards_data = True
    Checkups(transport, node.membership)
    if manifest.stages:
        Multiplexer(transport, node.membership)
    async with node.running():  # first, because the peers may have a newer control record than this home
        try:
            if is_restored := controls.file.is_awaited:
                await restore_from_peers(node, controls)
            with controls.book() as book:
                is_first = not (book.tickets or is_restored)
            ticket = controls.publish(relay=options.relay)
            if options.shares_secrets:
                controls.share_secrets()
            node.control_gossip.read_file()
            await RelayContact(node).start()
            repair = BlobRepair(node, controls.folder)
            await repair.start()
            node.on_heartbeat(repair.replace_checkpoints)
            node.on_heartbeat(repair.check_others)
            node.on_heartbeat(repair.report_lost_weights)
            # A restored home gets these files from the peers.
            await (
                fetch_custom_weights(manifest, node)
                if manifest.kind == "custom"
                else fetch_initial_files(manifest, node, None)
            )
            machine = MachineUse(node, controls.folder, device=options.device, progress=announcement.progress)
            approval = _start_callbacks(home, node, controls, machine=machine, compute=compute, options=options)
            node.on_heartbeat(Starter(node, controls, announcement).poll)
            relays = await transport.public_relays()
            link = InvitationLink(
                run=manifest.run_id, addresses=await link_addresses(transport), ticket=ticket, relays=relays
            ).encode()
            await store_link_addresses(node, controls)
            events.detail(
                "serving",
                run=manifest.run_id,
                name=manifest.name,
                addresses=await transport.addresses(),
                link=link,  # a trusted invitation, so it is a secret
                is_open=node.facts.control.admits_strangers,
                allows_public=not manifest.why_only_trusted,
                join_template=join_template(manifest),
            )
            events.info("admission", controls.admission_text())
            if is_first:
                events.info(
                    "back_up_key",
                    "Only the key in this home can control the run. Copy it to a safe place with "
                    "`llm-node identity backup FILE`",
                )
            async with writing_curves(
                node, tensorboard=options.tensorboard, wandb=options.wandb, folder=controls.folder
            ):
                while True:
                    node.facts.control.check_understood()
                    _announce_approved(announcement, node)
                    announcement.rejected = approval.downloads.rejected
                    if manifest.has_local_data:
                        announcement.lagging_sites = node.sites().counted[:MAX_LAGGING_SITES]
                    await facts.changes.wait()
        finally:
            announcement.state = "leaving"


def _start_callbacks(
    home: Home, node: StatusNode, controls: Controls, *, machine: MachineUse, compute: Compute, options: ServeOptions
) -> Approval:
    manifest = controls.manifest
    tokens = private_tokens(home, manifest, node.store)
    approval = Approval(
        node, folder=controls.folder, compute=compute, machine=machine, tokens=tokens, budget_bytes=options.budget_bytes
    )
    if not why_no_audits(manifest):
        for callback in Auditor(node, checkpoint_weights(node, approval, machine=machine), compute=compute).callbacks:
            node.on_heartbeat(callback)
    node.on_heartbeat(Timekeeper(node, controls.file).poll)
    node.on_heartbeat(PaceSetter(node, controls.file).poll)
    if manifest.sync.max_tokens > manifest.sync.total_tokens:
        node.on_heartbeat(LengthSetter(node, controls.file).poll)
    node.on_heartbeat(approval.poll)
    if manifest.shard_index:  # otherwise the model could recite the volunteers' private text
        node.on_heartbeat(Sampler(node, folder=controls.folder, compute=compute, machine=machine).poll)
    node.on_heartbeat(SwarmWatch(node).poll)
    node.on_heartbeat(ReachWatch(node).poll)
    node.on_heartbeat(lambda: store_link_addresses(node, controls))
    if manifest.shard_index and manifest.data.expected_tokens:
        node.on_heartbeat(LaterParts(node, controls, private=home.private_folder(manifest)).poll)
    if manifest.is_open:
        node.on_heartbeat(JoinInstructionsKeeper(node, controls).poll)
    return approval


def _announce_approved(announcement: Announcement, node: StatusNode) -> None:
    """Show the approved checkpoint in this node's record. If this node has none, ask the peers for a snapshot."""
    control = node.facts.control
    parts = [] if control.approved is None else control.approved.parts
    announcement.progress.round = control.reached_round
    announcement.num_rollbacks = control.num_rollbacks
    announcement.wants_state = not all(node.store.has(BlobId(part.root)) for part in parts) or (
        not parts and not node.facts.manifest.stages
    )
