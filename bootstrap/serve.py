"""`llm-node bootstrap`: the node that peers join a run through.

It publishes the signed manifest and the control record, provides the tokenizer and the data shards, relays connections to
peers behind firewalls, and serves the status page. It also approves and keeps checkpoints, so that the organiser gets the
model and can roll the run back. It audits public peers, but it does not train, and the peers can continue without it.
"""

import asyncio
import contextlib
import json
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from itertools import groupby
from pathlib import Path

import numpy as np

from bootstrap.amendments.length_setter import NUM_POLLS, LengthSetter
from bootstrap.amendments.pace_setter import PaceSetter
from bootstrap.checkpoints.approval import DEFAULT_BUDGET_BYTES, Approval
from bootstrap.checkpoints.auditing import checkpoint_weights
from bootstrap.checkpoints.machine_use import MachineUse
from bootstrap.checkpoints.sampler import Sampler
from bootstrap.controls import Controls
from bootstrap.creation.new_run import with_initial_state
from bootstrap.creation.run_data import private_text_file
from bootstrap.data.blob_repair import BlobRepair
from bootstrap.data.later_parts import LaterParts
from bootstrap.reach import ReachWatch, RelayContact
from bootstrap.restarting.edited_manifest import check_unedited, describe_differences, forget_draft, published_runs
from bootstrap.restarting.recovery import manifest_of_peers, restore_from_peers
from bootstrap.starter import Starter
from bootstrap.status.curves import CurveNews, CurveReader
from bootstrap.status.join_instructions import JoinInstructionsKeeper
from bootstrap.status.wandb_log import WandbLog
from bootstrap.timekeeper import Timekeeper
from model.data.shards import Tokens, decode_tokens
from model.training.initial_model import model_shapes
from node.audits.auditor import Auditor
from node.checkpoints.disk_check import repair_small_files
from node.data.initial_files import fetch_initial_files
from node.data.shard_supply import listed_shards
from node.events import PROGRESS_INTERVAL_S, EventLog
from node.learners.script.custom_weights import fetch_custom_weights
from node.runtime.compute import Compute, ThreadCompute
from node.runtime.device_choice import usable_device
from node.runtime.home import (
    ADDRESSES_FILE,
    RELAYS_FILE,
    Home,
    blobs_of,
    keep_manifest,
    kept_manifest,
    read_list,
)
from node.status.attendance import attendance_text
from node.status.document import PeerStatus, RunStatus, SiteStatus, StatusDocument, SwarmStatus
from node.status.notices import NO_AUDITS, NONE_VERIFIED, SLOW_PEERS_HARM, TOO_SHORT, divergence_notice, harm_notice
from node.status.page_address import PageAddress
from node.status.sites import ALL_SPENT, site_line, suggests_revoking, wait_text
from node.status.status_node import StatusNode
from node.swarm.announcement import Announcement
from node.swarm.control_file import ControlFile
from node.swarm.progress import Progress
from node.swarm.swarm_node import LocalResources
from node.units import done_text, duration, losses_text, speed_text
from protocol.blobs.store import BlobDamagedError, BlobStore
from protocol.discovery.checkup import Checkups
from protocol.discovery.directory import validate_entry
from protocol.errors import UserError
from protocol.helpers.state_files import load_state, read_state, write_state
from protocol.identity import BlobId, Identity, PeerId, hold_identity
from protocol.libp2p.addresses import PUBLIC_RELAYS, is_behind_router, is_public, is_relayed, one_per_ip_version
from protocol.libp2p.process import ROUTER_S, DaemonConfig
from protocol.libp2p.transport import Libp2pTransport
from protocol.run.gate import Gate
from protocol.run.invitation_link import MAX_ADDRESSES, InvitationLink, join_template
from protocol.run.manifest import Manifest
from protocol.run.manifest_file import manifest_from_toml
from protocol.run.membership import why_no_audits
from protocol.run.multiplexing import Multiplexer
from protocol.run.records import MAX_LAGGING_SITES
from protocol.run.run_facts import RunFacts
from protocol.run.signed_manifest import SignedManifest

logger = logging.getLogger(__name__)

CHECKED_PARAMETERS = 200_000_000
"""Up to this model size, the hash of the initial weights is checked before publishing, which takes a few seconds."""
NUM_DIRECT_ADDRESSES = 2
"""Addresses of this node in an invitation link, besides those through relays."""

RunSource = Path | SignedManifest | InvitationLink | None
"""The organiser's manifest file, or the manifest of a run in this home. Otherwise the peers must send it: that of the
invitation link's run, or of any run of this organiser."""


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
    """

    http: PageAddress | None = None
    name: str = ""
    budget_bytes: int = DEFAULT_BUDGET_BYTES
    tensorboard: Path | None = None
    wandb: str | None = None
    is_new_run: bool = False
    relay: Sequence[str] = ()
    device: str = "auto"


async def serve_run(
    home: Home, source: RunSource, config: DaemonConfig, options: ServeOptions, *, events: EventLog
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
        signed = _local_manifest(home, source, identity, is_new_run=options.is_new_run)
        link = source if isinstance(source, InvitationLink) else None
        transport = Libp2pTransport(
            identity=identity,
            config=replace(config, link_relays=link.relays if link else (), public_nodes_file=home.public_nodes),
            validator=validate_entry,
            report=lambda text: events.info("public_relays", text),
        )
        Gate(transport).present(identity, None)  # refuses all peers until the node has its own gate
        # If this node has moved, its peers do not know the new address. The transport dials them in the background.
        cached = [] if signed is None else read_list(home.run(signed.manifest.run_id) / "peers.json")
        for peer, known in groupby(cached, lambda address: address.rpartition("/")[2]):
            await transport.learn(PeerId(peer), list(known))
        async with transport:
            is_first_run = not (options.is_new_run or published_runs(home, identity.peer_id))
            asks_peers = signed is None or (is_first_run and bool(config.initial_peers))
            ask = partial(manifest_of_peers, home, transport, addresses=config.initial_peers, link=link, events=events)
            if signed is None:
                signed = await ask()
            elif asks_peers and isinstance(source, Path):
                await _compare_with_peers(source, signed.manifest, ask())
            folder = _open_run(home, signed, source, asks_peers=asks_peers)
            events.write_to(folder / "events.jsonl")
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


def _local_manifest(home: Home, source: RunSource, identity: Identity, *, is_new_run: bool) -> SignedManifest | None:
    """The checked manifest, unless the peers must send it."""
    if isinstance(source, SignedManifest):
        return source
    if not isinstance(source, Path):
        return None
    manifest = read_manifest(source)
    if not is_new_run:
        check_unedited(home, source, manifest)
    _check_model(manifest)
    signed = SignedManifest.sign(manifest, identity)
    _warn_of_new_weights(home, manifest)
    return signed


async def _compare_with_peers(path: Path, manifest: Manifest, asking: Awaitable[SignedManifest]) -> None:
    """Raise UserError if the peers are in another run of this organiser, which some of them would leave for this one."""
    try:
        theirs = (await asking).manifest
    except UserError:  # the node waits for a peer
        return
    if theirs.run_id != manifest.run_id:
        raise UserError(
            f"{path} differs from the peers' run ({describe_differences(theirs, manifest)}); leave out the file to "
            "continue their run, or add --new-run to start again at round 0"
        )


def _open_run(home: Home, signed: SignedManifest, source: RunSource, *, asks_peers: bool) -> Path:
    """Fill the run's folder. If the run may have been published from a lost home, its control record is awaited."""
    manifest = signed.manifest
    folder = home.run(manifest.run_id)
    store = blobs_of(folder)
    _take_prepared_blobs(home, manifest)
    store.remove_leftovers()
    file = ControlFile(folder, manifest)
    if not file.read_signed():
        file.set_awaited(asks_peers or len(store.files(set(manifest.blobs))) < len(set(manifest.blobs)))
    keep_manifest(folder, signed)
    if isinstance(source, Path):
        forget_draft(home, source, manifest)
    return folder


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
            node.control_gossip.read_file()
            await RelayContact(node).start()
            repair = BlobRepair(node, controls.folder)
            await repair.start()
            node.on_heartbeat(repair.replace_checkpoints)
            node.on_heartbeat(repair.check_others)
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
            addresses = await transport.addresses()
            link = InvitationLink(
                run=manifest.run_id, addresses=_for_links(addresses), ticket=ticket, relays=relays
            ).encode()
            await _store_link_addresses(node, controls)
            events.detail(
                "serving",
                run=manifest.run_id,
                name=manifest.name,
                addresses=addresses,
                link=link,  # a trusted invitation, so it is a secret
                is_open=node.facts.control.admits_strangers,
                allows_public=not manifest.why_only_trusted,
                join_template=join_template(manifest),
            )
            if is_first:
                events.info(
                    "back_up_key",
                    "Only the key in this home can control the run. Copy it to a safe place with "
                    "`llm-node identity backup FILE`",
                )
            async with _writing_curves(node, options, folder=home.root):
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
    tokens = _private_tokens(home, manifest, node.store)
    approval = Approval(
        node, folder=controls.folder, compute=compute, machine=machine, tokens=tokens, budget_bytes=options.budget_bytes
    )
    if not why_no_audits(manifest):
        for callback in Auditor(node, checkpoint_weights(node, approval, machine=machine), compute=compute).callbacks:
            node.on_heartbeat(callback)
    node.on_heartbeat(Timekeeper(node, controls.file).poll)
    node.on_heartbeat(PaceSetter(node, controls.file).poll)
    if manifest.sync.max_tokens:
        node.on_heartbeat(LengthSetter(node, controls.file).poll)
    node.on_heartbeat(approval.poll)
    if manifest.shard_index:  # otherwise the model could recite the volunteers' private text
        node.on_heartbeat(Sampler(node, folder=controls.folder, compute=compute, machine=machine).poll)
    node.on_heartbeat(_SwarmWatch(node).poll)
    node.on_heartbeat(ReachWatch(node).poll)
    node.on_heartbeat(lambda: _store_link_addresses(node, controls))
    if manifest.shard_index and manifest.data.expected_tokens:
        node.on_heartbeat(LaterParts(node, controls, private=home.organiser_folder()).poll)
    if manifest.is_open:
        node.on_heartbeat(JoinInstructionsKeeper(node, controls).poll)
    return approval


@contextlib.asynccontextmanager
async def _writing_curves(node: StatusNode, options: ServeOptions, *, folder: Path) -> AsyncIterator[None]:
    """Give the same values to TensorBoard and to Weights & Biases, if the options name them."""
    manifest = node.facts.manifest
    reader = CurveReader(manifest)
    writers: list[Callable[[CurveNews], None]] = []

    async def write_curves() -> None:
        if writers:
            news = reader.read(node.status().swarm, node.facts.control.approved)
            for write in writers:
                write(news)

    async with contextlib.AsyncExitStack() as stack:
        if options.tensorboard is not None:
            from bootstrap.status.tensorboard_log import TensorBoardLog  # needs an optional package

            writers.append(TensorBoardLog(options.tensorboard, manifest, events=node.events).write)
        if options.wandb is not None:
            wandb = WandbLog(options.wandb, manifest, folder=folder, events=node.events)
            await stack.enter_async_context(wandb.sending())
            writers.append(wandb.write)
        stack.push_async_callback(write_curves)  # the final model may have been approved since the last heartbeat
        await stack.enter_async_context(node.on_heartbeats([write_curves]))
        yield


def _private_tokens(home: Home, manifest: Manifest, store: BlobStore) -> Tokens:
    """The text on which checkpoints are checked; empty for a custom model."""
    if manifest.kind == "custom":
        return np.zeros(0, dtype=np.uint16)

    def decode(text: bytes) -> Tokens:
        if not text:
            raise ValueError("no tokens")
        return decode_tokens(text, manifest.model.vocab_size)

    path = private_text_file(home.organiser_folder(), manifest.data.heldout)
    with contextlib.suppress(OSError):
        if (tokens := load_state(path, decode, consequence="checkpoints are checked on public text")) is not None:
            return tokens
    return decode(store.read(BlobId(manifest.data.heldout)))  # this home has not run `init`, or had too little text


def _announce_approved(announcement: Announcement, node: StatusNode) -> None:
    """Show the approved checkpoint in this node's record. If this node has none, ask the peers for a snapshot."""
    control = node.facts.control
    parts = [] if control.approved is None else control.approved.parts
    announcement.progress.round = control.reached_round
    announcement.num_rollbacks = control.num_rollbacks
    announcement.wants_state = not all(node.store.has(BlobId(part.root)) for part in parts) or (
        not parts and not node.facts.manifest.stages
    )


def _for_links(own: list[str]) -> list[str]:
    """This node's addresses for an invitation link.

    Private ones are for friends in the same network. They are left out if there is a public IPv4 address, because they make
    volunteers dial private addresses in records, too.
    """
    direct = [address for address in own if not is_relayed(address)]
    usable = direct if is_behind_router(direct) else [address for address in direct if is_public(address)] or direct
    relayed = [address for address in own if is_relayed(address) and is_public(address)]
    return [
        *list(dict.fromkeys([*one_per_ip_version(usable), *usable]))[:NUM_DIRECT_ADDRESSES],
        *relayed[:1],
        *(address for address in own if address.startswith(PUBLIC_RELAYS)),
    ]


def _is_on_internet(address: str) -> bool:
    return is_public(address) or address.startswith(PUBLIC_RELAYS)


async def _store_link_addresses(node: StatusNode, controls: Controls) -> None:
    """Store addresses for new invitation links: this node's, then those of trusted peers, for when this node is offline."""
    addresses = _for_links(await node.transport.addresses())
    is_on_internet = any(map(_is_on_internet, addresses))
    records = node.directory.peers
    for peer in sorted({record.machine for record in node.directory.trusted_trainers.values()} & records.keys()):
        usable = await node.transport.learn(peer, records[peer].addresses)
        addresses += [address for address in usable if _is_on_internet(address) == is_on_internet][:1]
    relays = await node.transport.public_relays()
    for name, content in {ADDRESSES_FILE: addresses[:MAX_ADDRESSES], RELAYS_FILE: relays}.items():
        if content != read_list(controls.folder / name):
            with contextlib.suppress(OSError):  # `llm-node invite` then uses the earlier ones
                write_state(controls.folder / name, json.dumps(content).encode(), is_cache=True)


class _SwarmWatch:
    """Reports the event `swarm` whenever the number of peers or the round changes, and `notice` for new problems.

    The event `progress` has the same text for logs. It comes at a steady rate while peers train, and when their number
    or the phase of the ending changes.
    """

    def __init__(self, node: StatusNode) -> None:
        self._node = node
        self._last: tuple[object, ...] = ()
        self._logged: tuple[int, str] | None = None
        self._progress_due_s = math.inf
        self._has_diverged = False
        self._are_all_spent = False
        self._missing_text = ""
        self._harmful: set[str] = set()
        """Each invitation is named only once, because its fraction of bad updates may stay near the limit."""
        self._site_results: set[str] = set()
        self._sites_with_problems: set[str] = set()
        self._site_waits: set[tuple[str, str, bool]] = set()
        self._unreported = {NO_AUDITS, NONE_VERIFIED}
        self._num_too_short = 0
        self._num_standby = 0

    async def poll(self) -> None:
        """Compare the current status with the last one."""
        status = self._node.status()
        swarm = status.swarm
        state = (
            swarm.peers,
            swarm.training,
            swarm.round,
            swarm.has_diverged,
            swarm.attendance,
            swarm.ending,
            swarm.awaited_sites,
        )
        has_trainers = any(map(_needs_final_model, status.peers))
        if (state, has_trainers) != self._last:
            self._last = (state, has_trainers)
            self._report_swarm(swarm, status.run, has_trainers=has_trainers)
        now_s = asyncio.get_running_loop().time()
        activity = (swarm.training, swarm.ending.phase if swarm.ending else "")
        is_due = activity != self._logged or (swarm.training and now_s >= self._progress_due_s)
        if is_due and swarm.attendance is None:
            self._logged = activity
            self._progress_due_s = now_s + PROGRESS_INTERVAL_S - self._node.heartbeat_s / 2
            self._node.events.detail("progress", _swarm_text(swarm, status.run))
        missing = "" if status.pipeline is None else status.pipeline.why_waiting
        if missing and missing != self._missing_text:
            self._node.events.info("stages_missing", missing.removesuffix("."))
        self._missing_text = missing
        self._warn(status)
        self._report_sites(status.sites)
        self._report_site_waits(is_waiting=bool(swarm.awaited_sites))

    def _report_site_waits(self, *, is_waiting: bool) -> None:
        """Name each awaited site, and again if its state changes, or if the text now has a command."""
        node = self._node
        waits = {}
        if is_waiting:
            sites = node.sites()
            for site in sites.awaited:
                text = wait_text(site, sites, now_s=node.resources.unix_time())
                waits[site.peer, str(site.presence), suggests_revoking(site, sites)] = site.name, text
        for name, text in (wait for key, wait in waits.items() if key not in self._site_waits):
            node.events.info("waiting_for_site", text, site=name)
        if self._site_waits and not waits:
            node.events.info("site_wait_over", "The run no longer waits for a site")
        self._site_waits = set(waits)

    def _report_sites(self, sites: list[SiteStatus]) -> None:
        """Warn of each new problem. After the end of the run, list each site's result too."""
        has_ended = self._node.facts.has_ended
        results = {site_line(site) for site in sites if has_ended}
        problems = {site.name: site.problem for site in sites if site.problem}
        for line in sorted(results - self._site_results):
            self._node.events.info("site_result", line)
        for name in sorted(problems.keys() - self._sites_with_problems):
            self._node.events.warn("site_result" if has_ended else "notice", problems[name])
        self._site_results = results
        self._sites_with_problems = set(problems)

    def _report_swarm(self, swarm: SwarmStatus, run: RunStatus, *, has_trainers: bool) -> None:
        self._node.events.detail(
            "swarm",
            _swarm_text(swarm, run),
            peers=swarm.peers,
            training=swarm.training,
            has_trainers=has_trainers,
            round=swarm.round,
            heldout_loss=swarm.heldout_loss,
            tokens_per_s=swarm.tokens_per_s,
            has_diverged=swarm.has_diverged,
        )

    def _warn(self, status: StatusDocument) -> None:
        events = self._node.events
        if status.swarm.has_diverged and not self._has_diverged:
            events.warn("notice", divergence_notice(self._node.facts.manifest))
        self._has_diverged = status.swarm.has_diverged
        if ALL_SPENT in status.notices and not self._are_all_spent:
            events.warn("notice", ALL_SPENT)
        self._are_all_spent = ALL_SPENT in status.notices
        for invitation in status.invitations:
            if (invitation.is_harmful or invitation.num_harmful_peers) and invitation.key not in self._harmful:
                self._harmful.add(invitation.key)
                events.warn("notice", harm_notice(invitation))
        for text in self._unreported.intersection(status.notices):
            self._unreported.remove(text)
            events.warn("notice", text)
        standby = [text for text in status.notices if text.startswith(SLOW_PEERS_HARM)]
        self._num_standby = self._num_standby + 1 if standby else 0
        if self._num_standby == NUM_POLLS:  # by then, all these peers have paused
            events.warn("notice", standby[0])
        for text in status.notices:
            if text.startswith(TOO_SHORT):
                self._num_too_short += 1
                if self._num_too_short == NUM_POLLS:  # once, and only after the pace has adapted to new peers
                    events.warn("run_too_short", text)


def _needs_final_model(peer: PeerStatus) -> bool:
    """A peer that stands by joins again after the end of the run."""
    is_returning = peer.state == "joining" and peer.tokens > 0
    return peer.state in ("training", "finishing") or peer.reason == "standby" or is_returning


def _swarm_text(swarm: SwarmStatus, run: RunStatus) -> str:
    """The most important parts come first, because a terminal cuts off the line."""
    if swarm.attendance is not None:
        return attendance_text(swarm.attendance)
    parts = [
        swarm.ending.text if swarm.ending else f"{swarm.training} of {swarm.peers} peers training",
        f"waiting for {', '.join(swarm.awaited_sites)}" * bool(swarm.awaited_sites),
        "diverged" * swarm.has_diverged,
        done_text(swarm.done_fraction),
        f"about {duration(swarm.run_left_s)} left" if swarm.training and swarm.run_left_s else "",
        losses_text(
            swarm.train_loss, swarm.heldout_loss, heldout_round=swarm.heldout_round, evaluation_set=run.evaluation_set
        ),
        f"{speed_text(swarm.tokens_per_s)} {run.unit}/s" if swarm.training else "",
        f"round {swarm.round}",
    ]
    return " · ".join(filter(None, parts))


def read_manifest(path: Path) -> Manifest:
    """Read and validate a manifest file: the organiser's TOML, or the `manifest.bin` of any node.

    Raises:
        UserError: the file cannot be read, or is not a valid manifest.
    """
    try:
        if path.name == "manifest.bin":
            return SignedManifest.unpack(read_state(path)).manifest
        return manifest_from_toml(path.read_text(encoding="utf-8"))
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}; name a file that `llm-node init` wrote") from None
    except UnicodeDecodeError:
        raise UserError(f"{path} is not a text file; make a manifest with `llm-node init`") from None


def _warn_of_new_weights(home: Home, manifest: Manifest) -> None:
    """Warn if volunteers will leave the organiser's last run and train a new model from the beginning."""
    runs = home.runs()
    if not runs or manifest.is_fine_tuning or manifest.run_id in [folder.name for folder in runs]:
        return
    with contextlib.suppress(UserError):  # its manifest may be damaged
        last = kept_manifest(runs[-1]).manifest
        if last.organiser == manifest.organiser and last.shard_index and manifest.shard_index:
            logger.warning(
                "volunteers with --follow will join this run, which starts from new weights; to go on with the old model, "
                "use `llm-node export FOLDER --run %s`, then `llm-node init --model FOLDER`",
                last.run_id[:12],
            )


def _take_prepared_blobs(home: Home, manifest: Manifest) -> None:
    """Add the blobs that `init` has made for this home's own manifest to the store of its run."""
    prepared = BlobStore(home.prepared)
    store = blobs_of(home.run(manifest.run_id))

    def take(blob: BlobId) -> None:
        with contextlib.suppress(BlobDamagedError):  # see blob_repair.py
            store.take_from(prepared, blob)

    for blob in map(BlobId, manifest.blobs):
        take(blob)
    if manifest.shard_index:
        for shard in listed_shards(store, manifest.shard_index):
            take(BlobId(shard))


def _check_model(manifest: Manifest) -> None:
    if manifest.transformers:
        model_shapes(manifest, None)  # this checks the manifest, and takes seconds only once
    if manifest.initial_state.sha256 is not None and manifest.model.num_parameters <= CHECKED_PARAMETERS:
        expected = with_initial_state(manifest).initial_state.sha256
        if expected != manifest.initial_state.sha256:
            raise UserError(
                f'initial_state.sha256 does not fit the model and seed of the manifest; change it to "{expected}"'
            )
