"""Downloads the weights of the published model that a run starts from."""

from collections import Counter

from model.formats.weights import file_number
from model.training.initial_model import on_meta_device
from node.events.weights import FetchingPublishedModel
from node.swarm.service import Service
from protocol.blobs.transfer import fetch_blob
from protocol.identity import BlobId
from protocol.run.manifest import Manifest

FILE_HEADER_BYTES = 1 << 16
"""Room for the header in a file of a published model. Such a file has at most one layer."""


async def fetch_initial_files(manifest: Manifest, service: Service, stage: int | None) -> None:
    """Download the files that `initial_model` needs and that are not here yet. Their size is limited by the manifest.

    Raises:
        TransportError: no peer provides them at the moment.
    """
    if not (files := manifest.initial_state.files):
        return
    max_bytes = Counter[int]()
    if manifest.transformers:
        max_bytes.update(dict.fromkeys(range(len(files)), manifest.transformers.stored_bytes))
    else:
        for name, parameter in on_meta_device(manifest, stage).named_parameters():
            max_bytes[file_number(name)] += 4 * parameter.numel()
    missing = [number for number in sorted(max_bytes) if not service.store.has(BlobId(files[number]))]
    if missing:
        service.events.emit(FetchingPublishedModel(files=len(missing)))
    for number in missing:
        # The files of a wrapped model share one limit.
        here = [BlobId(each) for each in files if manifest.transformers and service.store.has(BlobId(each))]
        used_bytes = sum(service.store.path(each).stat().st_size for each in here)
        await fetch_blob(
            BlobId(files[number]),
            transport=service.transport,
            store=service.store,
            donors=service.donors,
            max_bytes=max(max_bytes[number] - used_bytes, 0) + FILE_HEADER_BYTES,
        )
