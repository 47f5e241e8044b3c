"""`llm-node join`: finds a run through the address of any of its nodes, and starts a peer.

The node at that address sends the signed manifest, which describes everything else. The addresses of all peers of the
run are cached, so that joining again works even if the first address does not.
"""

import asyncio
import contextlib
import json
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path

import psutil
import torch

from node.events.log import EventLog
from node.events.network import Connecting, Listening
from node.machine.compute import ThreadCompute
from node.machine.devices import best_device
from node.machine.home import Home, keep_manifest, kept_manifest, read_list
from node.peer.options import PeerOptions
from node.peer.peer import Peer, newer_run
from node.peer.summary import Summary
from node.swarm.service import Resources
from node.training.privacy import check_noise
from protocol.blobs import BlobStore
from protocol.directory import validate_entry
from protocol.errors import LlmNodeError, TransportError, UserError
from protocol.files import write_atomically
from protocol.identity import Identity, PeerId, hold_identity
from protocol.libp2p.addresses import split_address
from protocol.libp2p.process import DaemonConfig
from protocol.libp2p.transport import Libp2pTransport
from protocol.manifest import Manifest
from protocol.manifest_transfer import fetch_manifest
from protocol.signed_manifest import SignedManifest
from protocol.transport import Transport

logger = logging.getLogger(__name__)

ORGANISER_S = 3.0
"""How long to wait for the organiser's node, which may be offline, to ask whether there is a new run."""


async def join(
    home: Home,
    config: DaemonConfig,
    peer_options: PeerOptions,
    *,
    events: EventLog,
    on_start: Callable[[Peer], Awaitable[None]],
) -> Summary:
    """Join a run and take part until it ends or the peer is stopped.

    Args:
        config: `initial_peers` are tried in order. If there are none, the latest run of this home is continued.
        on_start: called with the peer before it runs, so that the caller can display and stop it.

    Raises:
        UserError: no node answers, the manifest is invalid, or this machine cannot take part.
    """
    with hold_identity(home.identity):
        identity = Identity.load_or_create(home.identity)
        given = tuple(config.initial_peers)
        known = _known_addresses(home, given)
        relays = _relays(home, given, known)
        config = replace(config, initial_peers=tuple(dict.fromkeys([*known, *relays])), relays=relays)
        transport = Libp2pTransport(identity=identity, config=config, validator=validate_entry)
        events.emit(Connecting())
        async with transport:
            signed = await _find_manifest(transport, home, given, known)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ORGANISER_S):
                    signed = await newer_run(transport, signed.manifest) or signed
            transport.use_relay(PeerId(signed.manifest.organiser))
            folder = _remember_run(home, signed, given or relays)
            events.write_to(folder / "events.jsonl")
            events.emit(Listening(addresses=await transport.addresses()))  # others can join through any peer
            if peer_options.noise:
                check_noise(signed.manifest, peer_options.noise)
            device = _device_for(signed.manifest, peer_options)
            store = BlobStore(home.blobs)
            store.remove_leftovers()
            compute = ThreadCompute()
            try:
                resources = Resources(identity=identity, transport=transport, store=store, events=events, folder=folder)
                age_s = time.time() - psutil.Process().create_time()
                peer = Peer(
                    signed, resources, compute=compute, options=replace(peer_options, device=device, age_s=age_s)
                )
                await on_start(peer)
                return await peer.run()
            finally:
                compute.close()


def _known_addresses(home: Home, given: tuple[str, ...]) -> tuple[str, ...]:
    """The given addresses, then the cached ones of the run that `_remembered_run` finds."""
    folder = _remembered_run(home, given)
    cached = [] if folder is None else [*read_list(folder / "peers.json"), *read_list(folder / "via.json")]
    return tuple(dict.fromkeys([*given, *filter(_is_address, cached)]))


def _relays(home: Home, given: tuple[str, ...], known: tuple[str, ...]) -> tuple[str, ...]:
    """The addresses of the organiser's node, the only one that relays.

    Before the first join the organiser is unknown, so the given addresses are used. The address of a volunteer behind a
    router is `<organiser's address>/p2p-circuit/…`, so it contains that of the organiser.
    """
    folder = _remembered_run(home, given)
    try:
        organiser = "" if folder is None else kept_manifest(folder).manifest.organiser
    except UserError:  # the file is damaged, and joining repairs it
        organiser = ""
    direct = dict.fromkeys(address.partition("/p2p-circuit/")[0] for address in (known if organiser else given))
    return tuple(address for address in direct if not organiser or address.endswith(f"/{organiser}"))


def _is_address(text: str) -> bool:
    """Whether `text` is an address. A cache file may be damaged or come from another version."""
    try:
        split_address(text)
    except UserError:
        return False
    return True


def _remembered_run(home: Home, given: tuple[str, ...]) -> Path | None:
    """Folder of the latest run; if addresses are given, of the latest that was joined through one of them."""
    folders = reversed(home.runs())
    return next((f for f in folders if not given or set(read_list(f / "via.json")) & set(given)), None)


async def _find_manifest(
    transport: Transport, home: Home, given: tuple[str, ...], known: tuple[str, ...]
) -> SignedManifest:
    """Fetch the manifest from the first address that provides one. An address that the user gave may lead to any run.
    Nodes at cached addresses are not trusted: they must send the manifest of the remembered run."""
    remembered, failures = _remembered_run(home, given), list[str]()
    wrong_clock: UserError | None = None
    for address in known:
        try:
            peer: PeerId = await transport.connect(address)
            signed = await fetch_manifest(transport, peer)
        except UserError as error:
            wrong_clock = error  # the clock of that node may be the wrong one, so try the next
        except TransportError as error:
            if address in given:
                failures.append(f"{address} ({error})")
        except LlmNodeError as error:
            if address in given:
                raise UserError(
                    f"{address} sent an unacceptable manifest: {error}; ask the organiser for another address"
                ) from None
        else:
            if address in given or (remembered is not None and signed.manifest.run_id == remembered.name):
                return signed
    if wrong_clock is not None:
        raise wrong_clock
    if remembered is not None:  # continue alone until others come back, or follow the organiser to a new run
        return kept_manifest(remembered)
    if given:
        raise UserError(
            f"no peer answers at {', '.join(failures)}; check the address, and whether that node is running and its "
            "port is open"
        )
    raise UserError(f"{home.root} holds no run to continue; name a node of the run with --peer ADDRESS")


def _remember_run(home: Home, signed: SignedManifest, via: tuple[str, ...]) -> Path:
    folder = home.run(signed.manifest.run_id)
    keep_manifest(folder, signed)
    known = read_list(folder / "via.json")
    if not set(via) <= set(known):
        with contextlib.suppress(OSError):  # without this file, joining again needs --peer
            write_atomically(folder / "via.json", [json.dumps([*dict.fromkeys([*via, *known])][:32]).encode()])
    return folder


def _device_for(manifest: Manifest, options: PeerOptions) -> str:
    """The device that the owner has chosen. For `auto`, a GPU is only used if the model fits."""
    device = usable_device(options.device)
    if options.device == "auto" and device != "cpu":
        on_gpu, on_cpu = (replace(options, device=each).estimate_memory(manifest) for each in (device, "cpu"))
        if on_gpu.problem() and not on_cpu.problem():
            logger.warning("this run's model is too large for the GPU, so the CPU trains")
            return "cpu"
    return device


def usable_device(wanted: str) -> str:
    """The device with this name. `auto` stands for the GPUs, or for the CPU if torch cannot use them.

    Raises:
        UserError: torch cannot use the device.
    """
    device = best_device() if wanted == "auto" else wanted
    try:
        torch.zeros(1, device=device).add_(1)
        return device
    except (RuntimeError, AssertionError, NotImplementedError) as error:
        if wanted == "auto":  # torch no longer supports some older GPUs
            return "cpu"
        reason = str(error).splitlines()[0][:100]
        raise UserError(
            f"cannot train on --device {device!r} ({reason}); use cpu, or install a PyTorch build for this device"
        ) from None
