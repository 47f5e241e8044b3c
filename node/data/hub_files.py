"""Reads the weight files of a public model from the Hugging Face Hub, or from its cache on this machine.

The organiser chooses the model's name, and every member can download what this node stores. So the volunteer's token is
never used, and the cache is read only for a file that the Hub has just offered to an anonymous request. A private or gated
model thus fails in the same way on every machine. `huggingface_hub` does not download here, because it has no limits on
size and rate, and cannot be cancelled.
"""

import asyncio
import json
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from model.formats.hub_download import cached_file
from model.formats.huggingface import WEIGHT_INDEX
from model.formats.pretrained_tensors import MAX_JSON_BYTES
from protocol.blobs.web import NotServedError, WebClient
from protocol.deadlines import RETRY_S
from protocol.errors import DataError, TransportError
from protocol.run.manifest import Manifest, PretrainedSpec
from protocol.run.sizes import initial_files_bytes

_MAX_FILES = 256
_NUM_ATTEMPTS = 3
_PROGRESS_BYTES = 32 << 20
"""An attempt that gets this far starts the count again. A file of 5 GB may break off more than three times."""
_CHUNK_BYTES = 1 << 20
_FILE_NAME = re.compile(r"model[A-Za-z0-9_.-]{0,100}\.safetensors")


@dataclass(frozen=True, kw_only=True)
class HubFile:
    """A public file. `cached` is its copy in the cache, if there is one."""

    client: WebClient
    url: str
    size_bytes: int
    cached: Path | None

    async def read(self, span: range) -> bytearray:
        """A range of bytes from the file. Raises TransportError or OSError."""
        data = bytearray()
        await self.copy(span, write=data.extend)
        return data

    async def copy(self, span: range, *, write: Callable[[bytes], object]) -> None:
        """Download these bytes, and pass them to `write` in chunks. A broken download is resumed."""
        num_failures = 0
        while span:
            start = span.start
            try:
                async with self.client.request(self.url, span=span) as reply:
                    if span.start and not reply.is_range:
                        raise TransportError("the server cannot send a part of a file")
                    while span:
                        await asyncio.to_thread(write, await reply.read(min(_CHUNK_BYTES, len(span))))
                        span = span[_CHUNK_BYTES:]
            except TransportError:
                num_failures = 1 if span.start - start >= _PROGRESS_BYTES else num_failures + 1
                if num_failures == _NUM_ATTEMPTS:
                    raise
                await asyncio.sleep(RETRY_S)  # while the network is down, attempts fail at once


def hub_size_factor(manifest: Manifest) -> float:
    """About how many times as large as the run's files the weights on the Hub are. Runs with adapters round fp32 to 16
    bits, and may quantize."""
    pretrained = manifest.initial_state.pretrained
    if not (pretrained and pretrained.name and manifest.inner.lora_rank):
        return 1
    in_16_bits = 2 * manifest.num_parameters / initial_files_bytes(manifest) if pretrained.quantized_by == "init" else 1
    return max(in_16_bits, 1) * (2 if pretrained.dtype == "float32" else 1)


async def public_weight_files(model: PretrainedSpec, client: WebClient) -> list[HubFile]:
    """The safetensors files of a model, at the run's revision.

    Raises:
        TransportError: the Hub does not answer, or the model is not public.
        DataError: its index is damaged.
    """
    try:
        return [await _find(model, "model.safetensors", client)]
    except NotServedError:
        index = await _find(model, WEIGHT_INDEX, client)
    try:
        names = {*json.loads(await index.read(range(min(index.size_bytes, MAX_JSON_BYTES))))["weight_map"].values()}
        if len(names) > _MAX_FILES or not all(map(_FILE_NAME.fullmatch, names)):
            raise ValueError
    except AttributeError, LookupError, TypeError, ValueError, RecursionError:
        raise DataError("its index of weights cannot be used") from None
    return [await _find(model, name, client) for name in sorted(names)]


async def _find(model: PretrainedSpec, name: str, client: WebClient) -> HubFile:
    from huggingface_hub import constants

    if constants.HF_HUB_OFFLINE:
        raise TransportError("HF_HUB_OFFLINE is set")
    url = f"{constants.ENDPOINT}/{model.name}/resolve/{model.revision or 'main'}/{name}"
    async with client.request(url, method="HEAD") as reply:
        content_hash = (reply.header("X-Linked-ETag") or reply.header("ETag")).removeprefix("W/").strip('"')
    cached = cached_file(model.name, content_hash=content_hash, size_bytes=reply.size_bytes)
    return HubFile(client=client, url=url, size_bytes=reply.size_bytes, cached=cached)
