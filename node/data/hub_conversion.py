"""Makes a run's initial files from the weights on the Hub, with the conversion that `init` has used.

The organiser chooses the model's settings, which can make `transformers` allocate terabytes or loop for ever. So the conversion
runs in a process with limits on memory and time, which can also be stopped at any moment. That process asks this one for each
download, so the owner's limits apply. A file is kept only if it has the manifest's hash.
"""

import asyncio
import contextlib
import resource
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import psutil

from model.architectures.wrapped.trial import check_spec
from model.formats.base_files import plan_files
from model.formats.conversion import Conversion, PlannedFile, in_order
from model.formats.model_folder import check_cached
from model.formats.pretrained_files import PretrainedFiles
from model.formats.pretrained_tensors import Downloader, PretrainedTensors, SourceFile
from model.formats.weights import Buffer
from model.hardware.memory import memory_for_training
from node.data.hub_files import HubFile, hub_size_factor
from protocol.blobs.store import BlobStore
from protocol.errors import DataError, UserError
from protocol.helpers.child_main import receive, reply, set_limits
from protocol.helpers.child_process import Child, ChildEndedError
from protocol.identity import BlobId
from protocol.run.kinds import manifest_from_canonical
from protocol.run.manifest import Manifest
from protocol.run.sizes import initial_files_bytes

_LIBRARIES_BYTES = 2 << 30
_LARGE_FILE_BYTES = 2 * 10**9
_START_S = 900
_SLOWEST_BYTES_PER_S = 10_000_000
_POLL_S = 0.05
_TOO_LARGE = "its files are larger than the run's model"
_DIFFERENT = "its weights differ from those of the run"


def max_scratch_bytes(manifest: Manifest) -> int:
    """How much disk space the conversion may use beyond that of its results; 0 if the model is not on the Hub."""
    pretrained = manifest.initial_state.pretrained
    if not (pretrained and pretrained.name):
        return 0
    stored_bytes = initial_files_bytes(manifest)
    return int(hub_size_factor(manifest) * max(stored_bytes // 16, min(stored_bytes, _LARGE_FILE_BYTES)))


def missing_initial_bytes(manifest: Manifest, store: BlobStore) -> int:
    """The size that the manifest leaves for the initial files that are not complete yet."""
    here = store.files({blob for blob in manifest.initial_state.files if store.has(BlobId(blob))})
    return max(0, initial_files_bytes(manifest) - sum(status.st_size for status in here.values()))


async def convert_from_hub(
    files: Sequence[HubFile],
    *,
    manifest: Manifest,
    numbers: list[int],
    store: BlobStore,
    scratch: Path,
    memory_bytes: int,
) -> None:
    """Store the initial files with these numbers. This continues the downloads that it finds in the folder `scratch`.

    Args:
        memory_bytes: the owner's limit for the whole command; 0 for none.

    Raises:
        DataError: the Hub has other weights than the run.
        UserError: the memory or the disk is too small, or a file in the cache is damaged.
        TransportError, OSError: a download has failed.
    """
    sources = [SourceFile(str(file.cached or file.url), file.size_bytes, bool(file.cached)) for file in files]
    plain_layers = (await asyncio.to_thread(check_spec, spec)).plain_layers if (spec := manifest.transformers) else ()
    max_bytes = min(_LIBRARIES_BYTES + 3 * initial_files_bytes(manifest), memory_for_training())
    if memory_bytes:
        max_bytes = min(max_bytes, memory_bytes - _anonymous_bytes(None))
    with (
        store.budget.reserving(lambda: missing_initial_bytes(manifest, store)),
        Child(f"{__name__}:_convert", variables={"OMP_NUM_THREADS": "1"}, is_silent=True) as child,
    ):
        child.send(manifest.canonical().decode(), sources, numbers, plain_layers, str(store.root), str(scratch))
        while message := await _next_message(child, max_bytes=max_bytes):
            if "problem" in message:
                raise (DataError if message["is_lasting"] else UserError)(message["problem"])
            file = next(file for file in files if file.url == message["url"])
            with (scratch / message["name"]).open("ab") as copy:
                await file.copy(range(*message["span"]), write=copy.write)
            child.send()


async def _next_message(child: Child, *, max_bytes: int) -> Any:
    receiving = asyncio.ensure_future(asyncio.to_thread(child.receive))
    try:
        while not (await asyncio.wait([receiving], timeout=_POLL_S))[0]:
            if _anonymous_bytes(child.process.pid) > max_bytes:
                raise UserError("converting it needs too much memory")
        return receiving.result()
    except ChildEndedError:
        raise DataError("converting it fails or takes too long") from None
    finally:
        receiving.cancel()


def _anonymous_bytes(pid: int | None) -> int:
    with contextlib.suppress(psutil.Error):  # it has just ended
        memory = psutil.Process(pid).memory_info()  # `set_limits` would count mapped files
        return int(memory.rss - getattr(memory, "shared", 0))
    return 0


# ---- the child


def _convert(
    canonical: str, sources: list[Any], numbers: list[int], plain_layers: list[str], blobs: str, scratch: str
) -> dict[str, object]:
    manifest = manifest_from_canonical(canonical.encode())
    assert manifest.initial_state.pretrained
    published_bytes = int(hub_size_factor(manifest) * initial_files_bytes(manifest))
    set_limits({resource.RLIMIT_CPU: _START_S + published_bytes // _SLOWEST_BYTES_PER_S})
    try:
        store = BlobStore(Path(blobs))
        downloader = Downloader(_ask_parent, Path(scratch))
        tensors = PretrainedTensors(
            [SourceFile(*source) for source in sources], model="the model", downloader=downloader
        )
        conversion = Conversion.for_run(tensors, manifest)
        config: dict[str, Any] = {}
        if manifest.transformers:
            small_files = PretrainedFiles.unpack(store.read(BlobId(manifest.initial_state.pretrained.blob)))
            config = small_files.settings("config.json")
        plan = plan_files(conversion, manifest, config=config, plain_layers=plain_layers)
        if len(plan) != len(manifest.initial_state.files):
            raise DataError(_DIFFERENT)
        files = in_order({number: plan[number]._replace(ties={}) for number in numbers})  # `init` has checked the ties
        _store_files(conversion, files, manifest=manifest, store=store, unchecked=BlobStore(Path(scratch)))
    except (UserError, OSError) as error:
        cause = _damage_in_cache(sources) or error
        return {"problem": str(cause).partition(";")[0], "is_lasting": isinstance(cause, DataError)}
    return {}


def _damage_in_cache(sources: list[Any]) -> UserError | None:
    """The manifest's hashes already reveal any damage that matters, so the cache is hashed only to explain a failure."""
    try:
        check_cached(Path(place) for place, _, is_local in sources if is_local)
    except UserError as error:
        return error
    return None


def _ask_parent(url: str, span: range, path: Path) -> None:
    reply({"url": url, "span": [span.start, span.stop], "name": path.name})
    receive()


def _store_files(
    conversion: Conversion, files: dict[int, PlannedFile], *, manifest: Manifest, store: BlobStore, unchecked: BlobStore
) -> None:
    blobs = [*map(BlobId, manifest.initial_state.files)]
    scratch_bytes = max_scratch_bytes(manifest)
    sizes = {number: conversion.tensors.size_bytes(file.sources, only_remote=True) for number, file in files.items()}
    if sum(sizes.values()) > hub_size_factor(manifest) * initial_files_bytes(manifest) + scratch_bytes:
        raise DataError(_TOO_LARGE)
    unchecked.remove_leftovers()
    for number, file in files.items():
        room_bytes = missing_initial_bytes(manifest, store)
        if (room_bytes := min(room_bytes, room_bytes + scratch_bytes - sizes[number])) < 0:
            raise DataError(_TOO_LARGE)
        if unchecked.put_chunks(_limit_size(conversion.chunks(file), room_bytes)) != blobs[number]:
            raise DataError(_DIFFERENT)
        store.take_from(unchecked, blobs[number])
        unchecked.remove(blobs[number])


def _limit_size(chunks: Iterable[Buffer], room_bytes: int) -> Iterator[Buffer]:
    for chunk in chunks:
        room_bytes -= len(chunk)
        if room_bytes < 0:
            raise DataError(_TOO_LARGE)
        yield chunk
