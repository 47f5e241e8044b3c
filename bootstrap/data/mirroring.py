"""The organiser's side of mirrors (protocol/blobs/mirrors.py): writing their files, and naming them."""

import os
import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from bootstrap.controls import Controls
from node.data.data_blobs import data_blobs
from node.storage.home import blobs_of
from protocol.blobs.mirrors import fetch_leaf_list, write_for_mirror
from protocol.blobs.store import MAX_BLOB_BYTES, BlobDamagedError
from protocol.blobs.web import WebClient
from protocol.errors import TransportError, UserError
from protocol.identity import BlobId
from protocol.run.control import MAX_MIRROR_CHARS, MAX_MIRRORS, MIRROR_PATTERN
from protocol.run.manifest import Manifest
from protocol.wire.transport import Traffic


@dataclass(slots=True)
class MirrorSummary:
    """What `write_mirror` has done. Blobs that are damaged in the home count as missing."""

    num_new: int = 0
    new_bytes: int = 0
    num_kept: int = 0
    num_missing: int = 0


def static_files(controls: Controls) -> list[BlobId]:
    """The blobs for a mirror. They are chosen by name, because the store also has the trained weights."""
    manifest = controls.manifest
    blobs = {*manifest.blobs, *data_blobs(manifest, controls.file.read(), blobs_of(controls.folder))}
    return sorted(map(BlobId, blobs))


def write_mirror(controls: Controls, folder: Path) -> MirrorSummary:
    """Add the run's files to `folder`. Raises UserError if it cannot be written, or would publish the home."""
    controls.check_may_sign()
    store = blobs_of(controls.folder)
    summary = MirrorSummary()
    target = Path(os.path.realpath(folder))  # unlike `resolve`, this accepts a loop of links
    if store.root.resolve().is_relative_to(target) or target.is_relative_to(controls.home.root.resolve()):
        raise UserError(f"{folder} may contain private files of this node; name a new folder outside its home")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for blob in static_files(controls):
            try:
                num_bytes = write_for_mirror(blob, store=store, folder=folder)
            except BlobDamagedError:
                summary.num_missing += 1
            else:
                summary.new_bytes += num_bytes
                summary.num_new += num_bytes > 0
                summary.num_kept += num_bytes == 0
    except OSError as error:
        raise UserError(
            f"cannot write in {folder}: {error.strerror}; free some space, or name another folder"
        ) from None
    return summary


def changed_mirrors(mirrors: Sequence[str], *, added: Sequence[str], removed: Sequence[str]) -> list[str]:
    """The new list for the control record. Raises UserError for a wrong URL, or too many."""
    removed_urls = {url.rstrip("/") for url in removed}
    if removed_urls - set(mirrors):
        remedy = f"choose from {', '.join(mirrors)}" if mirrors else "leave it out"
        raise UserError(f"--remove-mirror names no mirror of this run; {remedy}")
    urls = list(dict.fromkeys([*(url for url in mirrors if url not in removed_urls), *map(_validate_url, added)]))
    if len(urls) > MAX_MIRRORS:
        raise UserError(f"a run can have {MAX_MIRRORS} mirrors; name fewer, or use --remove-mirror URL")
    return urls


async def mirror_problem(url: str, manifest: Manifest) -> str:
    """Why this machine cannot get one of the run's files from a mirror that its user has named; empty if it can."""
    try:
        async with WebClient(Traffic(), permits=lambda ip: True) as client:
            await fetch_leaf_list(
                BlobId(manifest.blobs[0]), client=client, url=_validate_url(url), max_bytes=MAX_BLOB_BYTES
            )
    except TransportError as error:
        return str(error)
    return ""


def _validate_url(url: str) -> str:
    url = url.rstrip("/")
    if len(url) > MAX_MIRROR_CHARS or not re.fullmatch(MIRROR_PATTERN, url):
        raise UserError(
            f"--mirror needs a URL like https://example.org/folder; use at most {MAX_MIRROR_CHARS} ASCII characters, "
            "without a password, a query or spaces"
        )
    return url
