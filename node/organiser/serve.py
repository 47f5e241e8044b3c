"""`llm-node bootstrap`: the node that peers join a run through.

It publishes the signed manifest, provides the tokenizer and the data shards, relays connections to peers behind
firewalls, and serves the status page. It also keeps a copy of the newest weights, so that the organiser gets the model.
It does not train and makes no decisions, so the peers can continue without it.
"""

import asyncio
import contextlib
import logging
from itertools import groupby
from pathlib import Path

from node.events.log import EventLog
from node.events.network import NoPublicAddress, RunPublished, SwarmChanged
from node.machine.home import Home, keep_manifest, kept_manifest, read_list
from node.organiser.new_run import with_initial_state
from node.pipeline.planning.plan_book import PlanBook
from node.state.archive import Archive
from node.swarm.announcement import Announcement
from node.swarm.progress import Progress
from node.swarm.service import Resources
from node.swarm.status_service import StatusService
from protocol.blobs import BlobStore
from protocol.directory import validate_entry
from protocol.errors import UserError
from protocol.identity import BlobId, Identity, PeerId, hold_identity
from protocol.libp2p.addresses import is_loopback, is_public
from protocol.libp2p.process import DaemonConfig
from protocol.libp2p.transport import Libp2pTransport
from protocol.manifest import Manifest
from protocol.signed_manifest import SignedManifest

logger = logging.getLogger(__name__)

CHECKED_PARAMETERS = 200_000_000
"""Up to this model size, the hash of the initial weights is checked before publishing, which takes a few seconds."""
ROUTER_S = 12
"""p2pd needs up to ten seconds to let the router open a port. Until then this machine may have no public address."""


async def serve_run(
    home: Home, manifest_path: Path, config: DaemonConfig, *, http: tuple[str, int] | None, name: str, events: EventLog
) -> None:
    """Run a bootstrap node until this is cancelled.

    Args:
        http: host and port of the status page, or None.
        name: shown on the status page.

    Raises:
        UserError: the manifest is invalid, its data is missing, or the port is taken.
    """
    with hold_identity(home.identity):
        identity = Identity.load_or_create(home.identity)
        store = BlobStore(home.blobs)
        store.remove_leftovers()
        manifest = read_manifest(manifest_path)
        _check_complete(manifest, store)
        signed = SignedManifest.sign(manifest, identity)
        _warn_of_new_weights(home, manifest)
        folder = home.run(manifest.run_id)
        keep_manifest(folder, signed)
        events.write_to(folder / "events.jsonl")
        transport = Libp2pTransport(identity=identity, config=config, validator=validate_entry)
        # If this node has moved, its peers do not know the new address. The transport dials them in the background.
        for peer, known in groupby(read_list(folder / "peers.json"), lambda address: address.rpartition("/")[2]):
            await transport.learn(PeerId(peer), list(known))
        async with transport:
            for _ in range(ROUTER_S):
                if config.announce or any(is_public(a) or is_loopback(a) for a in await transport.addresses()):
                    break
                await asyncio.sleep(1.0)
            else:
                events.emit(NoPublicAddress())
            resources = Resources(identity=identity, transport=transport, store=store, events=events, folder=folder)
            await serve(signed, resources, http=http, name=name)


async def serve(signed: SignedManifest, resources: Resources, *, http: tuple[str, int] | None, name: str) -> None:
    """Run the services of a bootstrap node until this is cancelled. `http` and `name` are those of `serve_run`."""
    manifest, transport, events = signed.manifest, resources.transport, resources.events
    announcement = Announcement(
        run=manifest.run_id,
        peer=resources.identity.peer_id,
        name=name,
        progress=Progress(traffic=transport.traffic),
        unix_time=resources.unix_time,
        role="bootstrap",
        state="serving",
    )
    service = StatusService(signed, resources, record=announcement.record, http=http)
    service.on_heartbeat(_SwarmWatch(service).poll)
    service.on_heartbeat(Archive(manifest, resources, service.directory, announcement=announcement).poll)
    if manifest.pipeline.stages > 1:
        plans = PlanBook(manifest, payload_bytes=0, transport=transport, events=events)
        service.on_heartbeat(lambda: plans.follow(service.directory.peers))
    async with service.running():
        events.emit(RunPublished(run=manifest.run_id, name=manifest.name, addresses=await transport.addresses()))
        try:
            await asyncio.Event().wait()  # until this is cancelled
        finally:
            announcement.state = "leaving"


class _SwarmWatch:
    """Emits `SwarmChanged` whenever the number of peers or the round changes."""

    def __init__(self, service: StatusService) -> None:
        self._service = service
        self._last: tuple[int, ...] = ()

    async def poll(self) -> None:
        """Compare the current status with the last one."""
        swarm = self._service.status()["swarm"]
        state = (swarm["peers"], swarm["training"], swarm["round"])
        if state != self._last:
            self._last = state
            self._service.events.emit(
                SwarmChanged(
                    peers=swarm["peers"],
                    training=swarm["training"],
                    round=swarm["round"],
                    val_loss=swarm["val_loss"],
                    tokens_per_s=swarm["tokens_per_s"],
                )
            )


def read_manifest(path: Path) -> Manifest:
    """Read and validate a manifest file.

    Raises:
        UserError: the file cannot be read, or is not a valid manifest.
    """
    try:
        return Manifest.from_toml(path.read_text(encoding="utf-8"))
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}; name a file that `llm-node init` wrote") from None
    except UnicodeDecodeError:
        raise UserError(f"{path} is not a text file; make a manifest with `llm-node init`") from None


def _warn_of_new_weights(home: Home, manifest: Manifest) -> None:
    """Warn if volunteers will leave the organiser's last run and train a new model from the beginning."""
    runs = home.runs()
    if not runs or manifest.initial_state.files or manifest.run_id in [folder.name for folder in runs]:
        return
    with contextlib.suppress(UserError):  # the last run may be of an older version
        last = kept_manifest(runs[-1]).manifest
        if last.organiser == manifest.organiser and "local" not in (last.data.kind, manifest.data.kind):
            logger.warning(
                "volunteers of your last run will join this one, which starts from new weights; to go on with the old model, "
                "use `llm-node export FOLDER --run %s`, then `llm-node init --model FOLDER`",
                last.run_id[:12],
            )


def _check_complete(manifest: Manifest, store: BlobStore) -> None:
    blobs = [manifest.tokenizer.blob, manifest.data.heldout, manifest.data.index, *manifest.initial_state.files]
    missing = [blob for blob in blobs if blob is not None and not store.has(BlobId(blob))]
    if missing:
        raise UserError(
            f"blob {missing[0][:12]}… of this run is not in {store.root}; use the same --home as for "
            "`llm-node init`, or copy its blobs folder here"
        )
    if manifest.initial_state.sha256 is not None and manifest.model.num_parameters <= CHECKED_PARAMETERS:
        expected = with_initial_state(manifest).initial_state.sha256
        if expected != manifest.initial_state.sha256:
            raise UserError(
                f'initial_state.sha256 does not fit the model and seed of the manifest; change it to "{expected}"'
            )
