"""Downloads the weights of the pretrained model that a run starts from: from the Hub, a mirror or other nodes."""

import asyncio
import contextlib
import shutil
from collections import defaultdict

from model.formats.weights import file_number
from model.training.initial_model import on_meta_device
from node.data.hub_conversion import convert_from_hub, missing_initial_bytes
from node.data.hub_files import hub_size_factor, public_weight_files
from node.data.run_files import fetch_run_file
from node.storage.layout import RunFile
from node.swarm.swarm_node import SwarmNode
from node.units import size
from protocol.blobs.web import NotServedError, WebClient
from protocol.errors import DataError, LlmNodeError, UserError, one_line
from protocol.identity import BlobId
from protocol.run.manifest import Manifest
from protocol.run.sizes import FILE_HEADER_BYTES, initial_files_bytes, max_snapshot_bytes

_PROGRESS_S = 1.0
_DOWNLOADING = "Downloading the weights"


async def fetch_initial_files(manifest: Manifest, node: SwarmNode, stage: int | None, *, memory_bytes: int = 0) -> None:
    """Download the files that `initial_model` needs and that are not here yet. Their size is limited by the manifest.

    Args:
        memory_bytes: the owner's limit, for the whole command; 0 for none.

    Raises:
        TransportError: no peer provides them at the moment.
    """
    if not (files := manifest.initial_state.files):
        return
    if (adapters := manifest.initial_state.adapters) and not node.store.has(BlobId(adapters)):
        await fetch_run_file(BlobId(adapters), node=node, max_bytes=max_snapshot_bytes(manifest))
    max_bytes = _size_limits(manifest, stage)
    missing = [number for number in sorted(max_bytes) if not node.store.has(BlobId(files[number]))]
    if not missing:
        await _remove_scratch(node)
        return
    total_bytes = initial_files_bytes(manifest) * sum(max_bytes.values()) // sum(_size_limits(manifest, None).values())
    text = f"Downloading the weights of the pretrained model ({size(total_bytes)} in all)"
    node.events.info("fetching_weights", text, files=len(missing))
    blobs = {files[number] for number in max_bytes}
    reporting = asyncio.create_task(_report_progress(manifest, node, blobs, total_bytes=total_bytes))
    try:
        await _try_hub(manifest, node, missing, memory_bytes=memory_bytes)
        await _remove_scratch(node)
        for number in missing:
            room_bytes = missing_initial_bytes(manifest, node.store)
            await fetch_run_file(BlobId(files[number]), node=node, max_bytes=min(max_bytes[number], room_bytes))
    finally:
        reporting.cancel()
    node.events.weights_progress(_DOWNLOADING, 1.0)


def _size_limits(manifest: Manifest, stage: int | None) -> dict[int, int]:
    """For the number of each file that is needed, its largest size."""
    if manifest.transformers:
        return dict.fromkeys(range(len(manifest.initial_state.files)), initial_files_bytes(manifest))
    max_bytes = defaultdict[int, int](lambda: FILE_HEADER_BYTES)
    for name, parameter in on_meta_device(manifest, stage).named_parameters():
        max_bytes[file_number(name)] += 4 * parameter.numel()
    return max_bytes


async def _remove_scratch(node: SwarmNode) -> None:
    """It stays after Ctrl-C or a pause, so that the download continues."""
    if (scratch := node.resources.folder / RunFile.HUB_DOWNLOAD).exists():
        await asyncio.to_thread(shutil.rmtree, scratch, ignore_errors=True)


async def _report_progress(manifest: Manifest, node: SwarmNode, blobs: set[str], *, total_bytes: int) -> None:
    """The progress is read from the disk, which works for all sources and includes earlier attempts."""
    reported = -1.0
    while True:
        with contextlib.suppress(OSError, UserError):  # a file has just been removed
            done_bytes = sum(
                status.st_size if node.store.has(blob) else 512 * status.st_blocks  # a partial blob is a sparse file
                for blob, status in node.store.files(blobs).items()
            )
            downloads = (node.resources.folder / RunFile.HUB_DOWNLOAD).glob("*.download")
            done_bytes += int(sum(path.stat().st_size for path in downloads) / hub_size_factor(manifest))
            if (fraction := min(round(done_bytes / max(total_bytes, 1), 3), 0.999)) > reported:
                reported = fraction
                node.events.weights_progress(_DOWNLOADING, fraction)
        await asyncio.sleep(_PROGRESS_S)


async def _try_hub(manifest: Manifest, node: SwarmNode, numbers: list[int], *, memory_bytes: int) -> None:
    """Convert the model on the Hub as `init` did, and store the files that have the manifest's hashes."""
    pretrained = manifest.initial_state.pretrained
    folder = node.resources.folder
    permits = node.transport.permits_web
    if not (pretrained and pretrained.name and permits) or (folder / RunFile.HUB_DIFFERS).exists():
        return
    try:
        async with WebClient(node.transport.traffic, permits=permits) as client:
            files = await public_weight_files(pretrained, client)
            is_cached = all(file.cached for file in files)
            text = (
                f"Getting {pretrained.name} from {'your Hugging Face cache' if is_cached else 'the Hugging Face Hub'}"
            )
            node.events.info("hub_used", text, model=pretrained.name, is_cached=is_cached)
            await convert_from_hub(
                files,
                manifest=manifest,
                numbers=numbers,
                store=node.store,
                scratch=folder / RunFile.HUB_DOWNLOAD,
                memory_bytes=memory_bytes,
            )
    except (LlmNodeError, OSError) as error:
        reason = "it is not public there" if isinstance(error, NotServedError) else one_line(error)
        text = f"Cannot get {pretrained.name} from the Hugging Face Hub ({reason}); trying other sources"
        node.events.info("hub_failed", text, model=pretrained.name, reason=reason)
        if isinstance(error, DataError):
            with contextlib.suppress(OSError):
                (folder / RunFile.HUB_DIFFERS).touch()
