"""Finds the run that `llm-node train` or `Host` continues, or begins a new one.

It looks for a run with the same name, options and file contents (creation/fingerprints.py), and otherwise takes the latest
run of that name. So a file may be uploaded again, or moved. restarting/continuation.py decides what to do with that run.

The names and shapes of a script's tensors count as an option. They are compared with those of the run's initial weights.
Preparing again and comparing the manifests would be simpler, but it can take hours, and a chat template may write the date.
"""

import contextlib
import itertools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from bootstrap.creation.fingerprints import hashed_options, listed_options, local_paths, stamp_of
from bootstrap.creation.large_data import move_sources
from bootstrap.creation.run_request import RunRequest
from bootstrap.restarting.continuation import Change, Decision, IfChanged, SavedRun, decide
from bootstrap.restarting.run_opening import open_run
from model.formats.weights import decode_tensors
from node.storage.home import Home, keep_manifest, kept_manifest, manifest_fields
from node.storage.layout import RunFile, checkpoint_files, job_file, peer_folder
from node.storage.migrations import awaits_migration, is_other_format, restore_options
from node.storage.origin import RunOrigin, read_origin, write_origin
from node.swarm.control_file import ControlFile
from protocol.errors import CheckpointError, UserError
from protocol.identity import Identity, RunId, hold_identity
from protocol.run.manifest import Manifest
from protocol.run.signed_manifest import SignedManifest

_CHOICE = {"train": "--if-changed {}", "host": 'Host(if_changed="{}")'}


@dataclass(frozen=True, slots=True, kw_only=True)
class WantedRun:
    """What a command or a script asks for.

    Attributes:
        shapes: the `tensor_shapes` of a script's model.
    """

    name: str
    origin: RunOrigin
    shapes: Mapping[str, tuple[int, ...]] | None = None

    def is_same(self, saved: RunOrigin) -> bool:
        """Whether a run was prepared from these options and contents."""
        return saved.options == self.origin.options

    def has_other_model(self, folder: Path) -> bool:
        """Whether the run in this folder is known to have other tensors than the script's model."""
        if self.shapes is None:
            return False
        files = [folder / RunFile.BLOBS / blob for blob in _manifest_in(folder).initial_state.blobs]
        return any(tensor_shapes(file) not in (None, self.shapes) for file in files)


def tensor_shapes(file: Path) -> dict[str, tuple[int, ...]] | None:
    """The shapes of the tensors in a safetensors file, without empty ones; None if it cannot be read."""
    with contextlib.suppress(OSError, CheckpointError):
        tensors = decode_tensors(file.read_bytes())
        return {name: tuple(tensor.shape) for name, tensor in tensors.items() if tensor.numel()}
    return None


def continue_or_begin(
    home: Home,
    wanted: WantedRun,
    *,
    if_changed: IfChanged,
    prepare: Callable[[], Manifest],
    say: Callable[[str], None],
) -> Manifest:
    """Find or `prepare` the run, and `say` which. Its folder then has all that the bootstrap node needs.

    Raises:
        UserError: the inputs of an unfinished run have changed, a node runs in this home, or the disk has failed.
    """
    try:
        with hold_identity(home.identity):
            if (manifest := _find(home, wanted, if_changed=if_changed, say=say)) is not None:
                return manifest
            say(f"Preparing the run {wanted.name}")
            with home.preparing():
                return _begin(home, prepare(), wanted.origin)
    except OSError as error:
        raise UserError(f"cannot use {error.filename or home.root}: {error.strerror}; free some space there") from None


def _find(home: Home, wanted: WantedRun, *, if_changed: IfChanged, say: Callable[[str], None]) -> Manifest | None:
    """The run to continue; None if a new one begins."""
    if not (named := _runs_named(home, wanted)):
        return None
    folder, change = _closest(named, wanted)
    manifest = _manifest_in(folder)
    saved = SavedRun(
        change=change,
        is_script=wanted.origin.command == "host",
        has_trained=has_trained(home, manifest),
        has_ended=has_ended(home, manifest),
    )
    run = f"run {manifest.name} ({manifest.run_id[:12]})"
    changed = _describe_change(change, saved=named[folder], origin=wanted.origin)
    choice = _CHOICE[wanted.origin.command].format
    match decide(saved, if_changed):
        case Decision.CONTINUE:
            _follow_files(home, manifest, saved=named[folder], origin=wanted.origin)
            say(f"Continuing the {run}{_amended(folder, manifest)}")
            return manifest
        case Decision.CONTINUE_WITHOUT_CHANGES:
            say(f"Continuing the {run} without the changed options and files{_amended(folder, manifest)}")
            return manifest
        case Decision.BEGIN_AFTER_END:
            say(f"The {run} has ended, so a new run begins at round 0. Its model stays in this home.")
            return None
        case Decision.BEGIN_AFTER_CHANGE:
            say(f"A new run begins at round 0, because {changed}. The earlier {run} stays in this home.")
            return None
        case Decision.REFUSE_INPUTS:
            raise UserError(
                f"{changed} since the unfinished {run} began; use {choice('resume')} to go on with the old ones, which "
                f"`llm-node amend --run {manifest.run_id[:12]}` can change, or {choice('new')} to train from the beginning"
            )
        case Decision.REFUSE_MODEL:
            raise UserError(
                f"{changed} since the {run} began; restore the model to continue it, or use {choice('new')} to train "
                "from the beginning"
            )


def _closest(named: Mapping[Path, RunOrigin], wanted: WantedRun) -> tuple[Path, Change]:
    """The latest of these runs that is the wanted one, or else the latest of all."""
    for folder, saved in reversed([*named.items()]):
        if wanted.is_same(saved) and not wanted.has_other_model(folder):
            return folder, "none"
    folder, saved = [*named.items()][-1]
    has_same_buffers = saved.options.get("buffers") == wanted.origin.options.get("buffers")  # `buffers` adds tensors
    return folder, "model" if has_same_buffers and wanted.has_other_model(folder) else "inputs"


def _runs_named(home: Home, wanted: WantedRun) -> dict[Path, RunOrigin]:
    """The runs of that command with that name, the latest last. One with a damaged manifest counts if its options fit."""
    for folder in filter(awaits_migration, home.runs()):
        if manifest_fields(folder).get("name") == wanted.name:
            home.run(RunId(folder.name))  # says why it cannot be opened
    return {
        folder: saved
        for folder, saved in _origins(home).items()
        if saved.command == wanted.origin.command
        and manifest_fields(folder).get("name", wanted.is_same(saved) and wanted.name) == wanted.name
    }


def _origins(home: Home) -> dict[Path, RunOrigin]:
    found = {}
    for folder in itertools.filterfalse(is_other_format, home.runs()):
        with contextlib.suppress(OSError, UserError):  # one unreadable run must not stop the others
            if saved := read_origin(folder):
                found[folder] = saved
    return found


def _manifest_in(folder: Path) -> Manifest:
    """The run's own peer has a copy of the manifest, which replaces a damaged one."""
    try:
        return kept_manifest(folder).manifest
    except UserError:
        if not peer_folder(folder).exists():
            raise
    keep_manifest(folder, signed := kept_manifest(peer_folder(folder)))
    return signed.manifest


def _describe_change(change: Change, *, saved: RunOrigin, origin: RunOrigin) -> str:
    if change == "model":
        return "the names or shapes of the model's tensors have changed"
    names = [name for name in saved.options | origin.options if saved.options.get(name) != origin.options.get(name)]
    short = [name.partition(".")[2] or name for name in names]
    return "the options or files have changed" + ("" if saved.lacks_options else f" ({', '.join(short)})")


def _amended(folder: Path, manifest: Manifest) -> str:
    """What the run has that is not on the command line."""
    control = ControlFile(folder, manifest).read()
    changes = {
        "data": control.data_notes,
        "length": any(change.worth is None for change in control.length_changes),
        "learning rate": control.rate_changes,
    }
    names = " and ".join(name for name, is_changed in changes.items() if is_changed)
    return names and f", with the {names} that `llm-node amend --run {manifest.run_id[:12]}` has given it"


def _follow_files(home: Home, manifest: Manifest, *, saved: RunOrigin, origin: RunOrigin) -> None:
    """Remember the new paths and times of the same files. The rest of a large dataset is read from there."""
    if saved != origin:
        moves = dict(zip(saved.paths, origin.paths, strict=True))
        move_sources(job_file(home.private_folder(manifest), manifest), moves)
        with contextlib.suppress(OSError):  # the files are hashed again next time
            write_origin(home.run(manifest.run_id), origin)


def _begin(home: Home, prepared: Manifest, origin: RunOrigin) -> Manifest:
    taken = {folder.name for folder in home.runs()}
    manifests = (prepared.model_copy(update={"repetition": number}) for number in itertools.count())
    manifest = next(manifest for manifest in manifests if manifest.run_id not in taken)
    write_origin(home.run(manifest.run_id), origin)
    open_run(home, SignedManifest.sign(manifest, Identity.load(home.identity)), None, asks_peers=False)
    return manifest


def has_trained(home: Home, manifest: Manifest) -> bool:
    """Whether the peer inside `train` or `Host` has saved a checkpoint."""
    return bool(checkpoint_files(peer_folder(home.run(manifest.run_id))))


def has_ended(home: Home, manifest: Manifest) -> bool:
    """Whether the bootstrap node of this home has approved the final model."""
    return ControlFile(home.run(manifest.run_id), manifest).read().has_ended


def wanted_by_train(home: Home, request: RunRequest) -> WantedRun:
    """This reads all files of the request, unless a run has seen them with the same paths, sizes and times.

    Raises:
        UserError: the migration of an older run with these options cannot be completed.
    """
    stamp = stamp_of(request)
    origins = _origins(home)
    seen = next((saved.options for saved in origins.values() if saved.stamp == stamp), None)
    origin = RunOrigin(
        command="train",
        options=seen or hashed_options(request),
        stamp=stamp,
        paths=local_paths(request),
        config=request.config,
    )
    for folder, saved in origins.items():
        if saved.lacks_options:
            restore_options(folder, origin.options, listed=listed_options(request), organiser=request.organiser)
    return WantedRun(name=request.name, origin=origin)


def earlier_name(home: Home, request: RunRequest) -> str:
    """The name of the run with the same options and contents, since a file may be renamed; by default that in `request`."""
    wanted = wanted_by_train(home, request)
    same = [folder for folder, saved in _origins(home).items() if wanted.is_same(saved)]
    names = [name for folder in same if (name := manifest_fields(folder).get("name"))]
    return request.name if request.name in names or not names else str(names[-1])
