"""Finds and checks the manifest that a bootstrap node will serve, and fills the folder of its run."""

import contextlib
import logging
from collections.abc import Awaitable
from pathlib import Path

from bootstrap.creation.new_run import with_initial_state
from bootstrap.restarting.edited_manifest import check_unedited, describe_differences, forget_draft, is_draft
from model.training.initial_model import model_shapes
from node.data.shard_supply import take_run_files
from node.storage.home import (
    Home,
    blobs_of,
    keep_manifest,
    kept_manifest,
)
from node.storage.layout import RunFile
from node.storage.private_files import copy_private_files, release_private_files
from node.swarm.control_file import ControlFile
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.helpers.state_files import read_state
from protocol.identity import Identity
from protocol.run.invitation_link import InvitationLink
from protocol.run.manifest import Manifest
from protocol.run.manifest_file import manifest_from_toml
from protocol.run.signed_manifest import SignedManifest
from protocol.version import STORED_FORMAT

logger = logging.getLogger(__name__)

CHECKED_PARAMETERS = 200_000_000
"""Up to this model size, the hash of the initial weights is checked before publishing, which takes a few seconds."""

ManifestSource = Path | SignedManifest | InvitationLink | None
"""The organiser's manifest file, or the manifest of a run in this home. Otherwise the peers must send it: that of the
invitation link's run, or of any run of this organiser."""


def read_manifest(path: Path) -> Manifest:
    """Read and validate a manifest file: the organiser's TOML, or the `manifest.bin` of any node.

    Raises:
        UserError: the file cannot be read, or is not a valid manifest.
    """
    try:
        if path.name == RunFile.MANIFEST:
            return SignedManifest.unpack(read_state(path)).manifest
        return manifest_from_toml(path.read_text(encoding="utf-8-sig"))
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}; name a file that `llm-node init` wrote") from None
    except UnicodeDecodeError:
        raise UserError(
            f"{path} is not UTF-8 text; save it as UTF-8, or make a manifest with `llm-node init`"
        ) from None


def local_manifest(
    home: Home, source: ManifestSource, identity: Identity, *, is_new_run: bool
) -> SignedManifest | None:
    """The checked manifest, unless the peers must send it."""
    if isinstance(source, SignedManifest):
        return source
    if not isinstance(source, Path):
        return None
    manifest = _renewed_if_new(home, source, read_manifest(source), is_new_run=is_new_run)
    if not is_new_run:
        check_unedited(home, source, manifest)
    _check_model(manifest)
    signed = SignedManifest.sign(manifest, identity)
    _warn_of_new_weights(home, manifest)
    return signed


def _renewed_if_new(home: Home, path: Path, manifest: Manifest, *, is_new_run: bool) -> Manifest:
    """A new run gets today's format, even if an earlier version has written its file. A published run keeps its id."""
    known = {folder.name for folder in home.runs()}
    if manifest.format == STORED_FORMAT or manifest.run_id in known:
        return manifest
    renewed = manifest.model_copy(update={"format": STORED_FORMAT})
    return renewed if is_new_run or renewed.run_id in known or is_draft(home, path, manifest) else manifest


async def compare_with_peers(path: Path, manifest: Manifest, asking: Awaitable[SignedManifest]) -> None:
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


def open_run(home: Home, signed: SignedManifest, source: ManifestSource, *, asks_peers: bool) -> Path:
    """Fill the run's folder. If the run may have been published from a lost home, its control record is awaited."""
    manifest = signed.manifest
    folder = home.run(manifest.run_id)
    store = blobs_of(folder)
    _take_prepared_blobs(home, manifest)
    store.remove_leftovers()
    file = ControlFile(folder, manifest)
    if not file.read_signed():
        file.set_awaited(asks_peers or len(store.files(set(manifest.blobs))) < len(set(manifest.blobs)))
    try:
        copy_private_files(home.root, manifest)  # before the manifest, so that no command finds the run without them
    except OSError as error:
        raise UserError(f"cannot write {folder}: {error.strerror}; free some space or choose another --home") from None
    keep_manifest(folder, signed)
    if isinstance(source, Path):
        forget_draft(home, source, manifest)
    with contextlib.suppress(OSError):  # the next start tries again
        release_private_files(home.root, manifest)
    return folder


def _warn_of_new_weights(home: Home, manifest: Manifest) -> None:
    """Warn if volunteers will leave the organiser's last run and train a new model from the beginning."""
    runs = home.runs()
    if not runs or manifest.is_fine_tuning or manifest.run_id in [folder.name for folder in runs]:
        return
    with contextlib.suppress(UserError):  # its manifest may be damaged
        last = kept_manifest(runs[-1]).manifest
        if last.organiser == manifest.organiser and last.shard_index and manifest.shard_index:
            logger.warning(
                "volunteers with --follow and a link for all runs will join this run, which starts from new weights; "
                "to go on with the old model, use `llm-node export FOLDER --run %s`, then `llm-node init --model FOLDER`",
                last.run_id[:12],
            )


def _take_prepared_blobs(home: Home, manifest: Manifest) -> None:
    """Add the blobs that `init` has made for this home's own manifest to the store of its run."""
    take_run_files(blobs_of(home.run(manifest.run_id)), BlobStore(home.prepared), manifest)


def _check_model(manifest: Manifest) -> None:
    if manifest.transformers:
        model_shapes(manifest, None)  # this checks the manifest, and takes seconds only once
    if manifest.initial_state.sha256 is not None and manifest.model.num_parameters <= CHECKED_PARAMETERS:
        expected = with_initial_state(manifest).initial_state.sha256
        if expected != manifest.initial_state.sha256:
            raise UserError(
                f'initial_state.sha256 does not fit the model and seed of the manifest; change it to "{expected}"'
            )
