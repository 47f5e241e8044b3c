"""The rule by which `llm-node train` and `Host` continue a run, or begin a new one.

1. A run with the same name, options and file contents continues. A file may be uploaded again, or moved.
2. Otherwise, if the latest run of that name has training and has not ended, `if_changed` decides.
3. Otherwise a new run begins, with an id of its own. No earlier run is changed.

A script's code and data are unknown here. So its run continues only until it has ended, and the next start begins a new one.
The names and shapes of its tensors count as an option. They are compared with those of the run's initial weights.
Preparing again and comparing the manifests would be simpler, but it can take hours, and a chat template may write the date.
"""

import contextlib
import functools
import hashlib
import itertools
import json
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Literal

from blake3 import blake3

from bootstrap.creation.large_data import move_sources
from bootstrap.creation.run_request import RunRequest
from bootstrap.restarting.run_opening import open_run
from model.data.reading.folders import iter_paths
from model.data.reading.local import data_paths
from model.data.reading.readers import format_suffix
from model.data.reading.report import ReadReport
from model.formats.weights import decode_tensors
from node.storage.home import Home, keep_manifest, kept_manifest, manifest_fields
from node.storage.layout import RunFile, checkpoint_files, job_file, peer_folder
from node.storage.migrations import awaits_migration, is_other_format, request_hash
from node.storage.origin import RunOrigin, read_origin, write_origin
from node.swarm.control_file import ControlFile
from protocol.errors import CheckpointError, UserError
from protocol.identity import Identity, RunId, hold_identity
from protocol.run.manifest import Manifest
from protocol.run.signed_manifest import SignedManifest
from protocol.run.sync_methods import DEFAULT_OUTER_OPTIMIZER

IfChanged = Literal["stop", "resume", "new"]
"""What to do with an unfinished run if the options or the files have changed."""
_CHOICE = {"train": "--if-changed {}", "host": 'Host(if_changed="{}")'}


@dataclass(frozen=True, slots=True, kw_only=True)
class WantedRun:
    """What a command or a script asks for.

    Attributes:
        older_hash: computes `RunOrigin.request_hash` for the same options.
        shapes: the `tensor_shapes` of a script's model.
    """

    name: str
    origin: RunOrigin
    older_hash: Callable[[], str] = str
    shapes: Mapping[str, tuple[int, ...]] | None = None

    def is_same(self, saved: RunOrigin) -> bool:
        """Whether a run was prepared from these options and contents."""
        if saved.request_hash:
            return saved.request_hash == self.older_hash()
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
    if not (named := _runs_named(home, wanted)):
        return None
    fitting = (f for f in reversed(named) if wanted.is_same(named[f]) and not wanted.has_other_model(f))
    same = next(fitting, None)
    folder = same or [*named][-1]
    manifest = _manifest_in(folder)
    run = f"run {manifest.name} ({manifest.run_id[:12]})"
    is_over = has_ended(home, manifest)
    if is_over and wanted.origin.command == "host" and if_changed != "resume":
        say(f"The {run} has ended, so a new run begins at round 0. Its model stays in this home.")
        return None
    has_same_buffers = named[folder].options.get("buffers") == wanted.origin.options.get("buffers")
    is_other_model = not same and has_same_buffers and wanted.has_other_model(folder)  # `buffers` adds tensors
    if same or (if_changed == "resume" and not is_other_model):
        if same:
            _follow_files(home, manifest, saved=named[folder], origin=wanted.origin)
        say(
            f"Continuing the {run}{'' if same else ' without the changed options and files'}{_amended(folder, manifest)}"
        )
        return manifest
    changed = f"the options or files have changed{_changes(named[folder], wanted.origin)}"
    choice = _CHOICE[wanted.origin.command].format
    if is_other_model:
        changed = "the names or shapes of the model's tensors have changed"
        if if_changed != "new" and has_trained(home, manifest):
            raise UserError(
                f"{changed} since the {run} began; restore the model to continue it, or use {choice('new')} to train "
                "from the beginning"
            )
    if if_changed == "stop" and has_trained(home, manifest) and not is_over:
        raise UserError(
            f"{changed} since the unfinished {run} began; use {choice('resume')} to go on with the old ones, which "
            f"`llm-node amend --run {manifest.run_id[:12]}` can change, or {choice('new')} to train from the beginning"
        )
    say(f"A new run begins at round 0, because {changed}. The earlier {run} stays in this home.")
    return None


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


def _changes(saved: RunOrigin, origin: RunOrigin) -> str:
    names = [name for name in saved.options | origin.options if saved.options.get(name) != origin.options.get(name)]
    short = [name.partition(".")[2] or name for name in names]
    return "" if saved.request_hash else f" ({', '.join(short)})"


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
    home.private_folder(manifest)
    return manifest


def has_trained(home: Home, manifest: Manifest) -> bool:
    """Whether the peer inside `train` or `Host` has saved a checkpoint."""
    return bool(checkpoint_files(peer_folder(home.run(manifest.run_id))))


def has_ended(home: Home, manifest: Manifest) -> bool:
    """Whether the bootstrap node of this home has approved the final model."""
    return ControlFile(home.run(manifest.run_id), manifest).read().has_ended


# ---- the inputs of `train`


def wanted_by_train(home: Home, request: RunRequest) -> WantedRun:
    """This reads all files of the request, unless a run has seen them with the same paths, sizes and times."""
    stamp = _digest(_given_options(request, lambda file, _: _stamp(file)))
    options = next((saved.options for saved in _origins(home).values() if saved.stamp == stamp), None)
    locations = filter(None, map(_local_part, [*request.data, request.heldout or ""]))
    origin = RunOrigin(
        command="train",
        options=options or _given_options(request, _name_and_hash, summarise=lambda files: f"files-{_digest(files)}"),
        stamp=stamp,
        paths=[os.path.abspath(os.path.expanduser(location)) for location in locations],
        config=request.config,
    )
    return WantedRun(
        name=request.name,
        origin=origin,
        older_hash=lambda: request_hash(_given_options(request, _name_and_hash), organiser=request.organiser),
    )


def earlier_name(home: Home, request: RunRequest) -> str:
    """The name of the run with the same options and contents, since a file may be renamed; by default that in `request`."""
    wanted = wanted_by_train(home, request)
    same = [folder for folder, saved in _origins(home).items() if wanted.is_same(saved)]
    names = [name for folder in same if (name := manifest_fields(folder).get("name"))]
    return request.name if request.name in names or not names else str(names[-1])


def _given_options(
    request: RunRequest,
    describe_file: Callable[[Path, str], object],
    *,
    summarise: Callable[[list[object]], str] = json.dumps,
) -> dict[str, Any]:
    """The options that do not have their defaults, without the name.

    Args:
        describe_file: gets each file, and the part of its name that affects reading.
        summarise: turns the descriptions of the files of one path into the text that replaces it.
    """

    def describe(argument: str, find: Callable[[Path, ReadReport], Iterator[Path]] = data_paths) -> str:
        if not (location := _local_part(argument)):
            return argument
        path = Path(os.path.expanduser(location))
        with contextlib.suppress(OSError):  # it is reported when the run is prepared
            if path.is_dir():
                files = [describe_file(file, str(file.relative_to(path))) for file in find(path, ReadReport())]
            else:
                files = [describe_file(path, format_suffix(path.name))]
            return summarise(files) + argument.removeprefix(location)
        return argument

    described = replace(
        request,
        model=describe(request.model, iter_paths),
        data=[*map(describe, request.data)],
        own_data=request.own_data and describe(request.own_data),
        heldout=request.heldout and describe(request.heldout),
        config=None,
    )
    overrides = {"sync.outer_optimizer": DEFAULT_OUTER_OPTIMIZER}
    plain = RunRequest(name=request.name, organiser=request.organiser, model="", data=[], overrides=overrides)
    defaults = _flatten(asdict(replace(plain, must_end=request.must_end)))
    return {name: value for name, value in _flatten(asdict(described)).items() if value != defaults.get(name)}


def _flatten(fields: Mapping[str, Any]) -> dict[str, Any]:
    """JSON values, in which the members of a group have dotted names, such as `length.epochs`."""
    flat: dict[str, Any] = {}
    for name, value in json.loads(json.dumps(fields)).items():
        flat |= {f"{name}.{key}": item for key, item in value.items()} if isinstance(value, dict) else {name: value}
    return flat


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()


def _name_and_hash(file: Path, name: str) -> tuple[str, str]:
    return name, _content_hash(_stamp(file))


def _local_part(argument: str) -> str:
    """The file or folder in an argument, which may end with a split and a weight; empty if it names none."""
    locations = (argument, argument.rpartition(":")[0], argument.rpartition(",split=")[0])
    paths = {location: os.path.expanduser(location) for location in locations}
    return next((location for location, path in paths.items() if os.path.isfile(path) or os.path.isdir(path)), "")


def _stamp(file: Path) -> tuple[str, int, int]:
    status = file.stat()
    return os.path.abspath(file), status.st_size, status.st_mtime_ns


@functools.cache
def _content_hash(stamp: tuple[str, int, int]) -> str:
    """Empty for a file that cannot be read, which is skipped in a folder."""
    digest = blake3()
    try:
        with open(stamp[0], "rb") as file:
            while chunk := file.read(1 << 20):
                digest.update(chunk)
    except OSError:
        return ""
    return digest.hexdigest()
