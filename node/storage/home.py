"""The folder in which a node stores its files, and the runs in it. layout.py names all files.

The home is `--home`, else $LLM_NODE_HOME, else ~/.llm-node.
"""

import contextlib
import errno
import fcntl
import json
import logging
import os
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from pydantic import TypeAdapter

from node.storage.layout import HomeFile, OrganiserFile, RunFile
from node.storage.migrations import migrate_files, migrate_home, migrate_run
from protocol.blobs.budget import BlobBudget
from protocol.blobs.store import BlobStore
from protocol.errors import UserError, VersionError
from protocol.helpers.private_folders import make_private, why_never_private
from protocol.helpers.state_files import copy_of, load_state, read_state, write_state
from protocol.identity import SIGNATURE_BYTES, RunId
from protocol.run.invitations import Certificate
from protocol.run.manifest import Manifest
from protocol.run.signed_manifest import SignedManifest
from protocol.wire.messages import decode_message, encode_message

logger = logging.getLogger(__name__)

MAX_STATUS_FILE_BYTES = 48 << 20
"""The room for status.db in the folder of a run."""
MIN_ID_CHARS = 6
"""A shorter beginning of an id could be meant as the name of a run that is gone."""
OTHER_HOME = "choose a new folder of your own with --home"
_STRINGS = TypeAdapter(list[str])


@dataclass(frozen=True, slots=True)
class Home:
    """The home folder of one node."""

    root: Path

    @classmethod
    def named(cls, root: Path | None) -> Home:
        """The home at `root`, or at the default path if that is None. It may not exist.

        Raises:
            UserError: the path begins with `~`, and this user has no home folder.
        """
        chosen = root or Path(os.environ.get("LLM_NODE_HOME") or "~/.llm-node")  # Path("") would be the current folder
        try:
            return cls(chosen.expanduser().absolute())
        except RuntimeError:  # HOME is not set, and the machine has no account for this user id
            raise UserError(
                f"cannot use {chosen} as home: this user has no home folder; set HOME or choose another with --home"
            ) from None

    @classmethod
    def at(cls, root: Path | None, *, any_format: bool = False) -> Home:
        """Like `named`, but the folder is created if it is missing, closed to other users, and migrated.

        Args:
            any_format: skip the migration. This is for commands that read no file of the home but the key.

        Raises:
            UserError: the folder cannot be created, closed or written, or it has a newer format.
        """
        home = cls.named(root)
        path = home.root
        try:
            if make_private(path) and home._had_another_use():
                logger.warning("only you can open %s from now on, because a home contains secrets", path)
            (path / HomeFile.RUNS).mkdir(exist_ok=True)
        except OSError as error:
            raise UserError(f"cannot use {path} as home: {error.strerror}; {OTHER_HOME}") from None
        if not os.access(path, os.W_OK):
            raise UserError(f"home {path} is not writable; choose another with --home")
        if not any_format:
            migrate_home(path)
        return home

    @classmethod
    def for_reading(cls, root: Path | None, *, any_format: bool = False) -> Home:
        """Like `at`, but a home that cannot be written, such as a backup or a failing disk, is used as it is."""
        home = cls.named(root)
        if not os.path.isdir(home.root) or os.access(home.root, os.W_OK):
            return cls.at(root, any_format=any_format)
        try:
            if problem := why_never_private(home.root):
                raise PermissionError(errno.EPERM, problem)
        except OSError as error:
            raise UserError(f"cannot use {home.root} as home: {error.strerror}; {OTHER_HOME}") from None
        if not any_format:
            migrate_home(home.root)  # refuses a newer format
        return home

    def _had_another_use(self) -> bool:
        names = {path.name for path in self.root.iterdir()}
        return bool(names) and names.isdisjoint({HomeFile.RUNS, HomeFile.IDENTITY, HomeFile.LIMITS, HomeFile.PREPARED})

    @property
    def identity(self) -> Path:
        """The key file."""
        return self.root / HomeFile.IDENTITY

    @property
    def prepared(self) -> Path:
        """The folder of the blobs that `init` makes. The run's id is not known until its manifest is published."""
        return self.root / HomeFile.PREPARED

    @property
    def limits(self) -> Path:
        """The file with the owner's limits."""
        return self.root / HomeFile.LIMITS

    @property
    def pause(self) -> Path:
        """The file that exists while the owner has paused the peer."""
        return self.root / HomeFile.PAUSE

    @property
    def traffic(self) -> Path:
        """The file with the traffic of each month."""
        return self.root / HomeFile.TRAFFIC

    @property
    def public_nodes(self) -> Path:
        """The file with the public IPFS nodes that have answered last."""
        return self.root / HomeFile.PUBLIC_NODES

    def organiser_folder(self) -> Path:
        """The folder for an organiser's secrets, created if missing.

        Raises:
            UserError: the folder cannot be created.
        """
        path = self.root / HomeFile.ORGANISER
        try:
            path.mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            raise _unwritable(path, error) from None
        return path

    def private_folder(self, manifest: Manifest) -> Path:
        """The folder with the `private_files` of a run that this home has published. It may not exist."""
        return self.root / HomeFile.RUNS / manifest.run_id / RunFile.PRIVATE

    @contextlib.contextmanager
    def preparing(self) -> Iterator[None]:
        """Hold this from a new run's first blob until a draft or a run lists them all. Others may hold it too.

        Raises:
            UserError: the lock file cannot be written.
        """
        with contextlib.ExitStack() as stack:
            try:
                fcntl.flock(stack.enter_context((self.root / HomeFile.PREPARED_LOCK).open("a+")), fcntl.LOCK_SH)
            except OSError as error:
                raise _unwritable(self.root, error) from None
            yield

    @contextlib.contextmanager
    def without_preparing(self) -> Iterator[bool]:
        """Yields False if a process is `preparing`. Otherwise none can begin until the block ends."""
        with contextlib.ExitStack() as stack:
            is_free = True
            try:
                lock = stack.enter_context((self.root / HomeFile.PREPARED_LOCK).open("a+"))
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError as error:  # if there is no room for the file, no process holds it
                is_free = not isinstance(error, BlockingIOError)
            yield is_free

    def draft_notes(self) -> list[Path]:
        """One file for each manifest that `init` has written and that is not published yet. It lists the manifest's blobs."""
        return [*(self.root / HomeFile.ORGANISER).glob(OrganiserFile.DRAFT)]

    def run(self, run: RunId) -> Path:
        """The folder of one run, created if missing.

        Raises:
            UserError: the folder cannot be created, or the run cannot be migrated.
        """
        path = self.root / HomeFile.RUNS / run
        try:
            path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise _unwritable(path, error) from None
        migrate_run(path)
        return path

    def runs(self) -> list[Path]:
        """Folders of all runs in this home, the most recently used last. They may be damaged, or have any format."""
        folders = (folder for folder in self.root.glob(f"{HomeFile.RUNS}/*") if _manifest_time_s(folder) >= 0)
        return sorted(folders, key=lambda folder: (_recorded_start_ns(folder), _manifest_time_s(folder)))

    def find_run(self, query: str | None) -> Path:
        """The folder of the run that the user means: its name, the beginning of its id, or None for the latest one.

        Raises:
            UserError: no run fits, or several do.
        """
        folders = self.runs()
        if query is None:
            fitting = folders[-1:]
        else:
            fitting = [folder for folder in folders if manifest_fields(folder).get("name") == query]
            fitting = fitting or [f for f in folders if len(query) >= MIN_ID_CHARS and f.name.startswith(query)]
        if len(fitting) > 1:
            ids = ", ".join(folder.name[:12] for folder in fitting)
            raise UserError(f"several runs fit {query!r}; choose one of {ids}, which `llm-node runs` describes")
        if fitting:
            return fitting[0]
        named = "" if query is None else f" {query[:64]!a}"
        choices = f"a name from `llm-node runs`, or at least {MIN_ID_CHARS} characters of an id"
        remedy = f"use {choices}" if folders else "join one first"
        raise UserError(f"no run{named} in {self.root}; {remedy}, or choose another home with --home")


def last_start_s(folder: Path) -> float:
    """The Unix time at which a node has last started the run in this folder."""
    return _recorded_start_ns(folder) / 1e9 or _manifest_time_s(folder)


def _recorded_start_ns(folder: Path) -> int:
    """0 if only versions without this record have started the run. Such runs are older than all others."""
    with contextlib.suppress(OSError, ValueError):
        return int(read_state(folder / RunFile.LAST_START))
    return 0


def _record_start(folder: Path) -> None:
    """The time is later than that of all other runs, even if the clock has been set back."""
    latest_ns = max(map(_recorded_start_ns, folder.parent.glob("*")))
    try:
        write_state(folder / RunFile.LAST_START, b"%d\n" % max(time.time_ns(), latest_ns + 1))
    except OSError as error:
        if not latest_ns or _recorded_start_ns(folder) < latest_ns:
            logger.warning("could not mark this run as the latest one: %s; name it with --run", error.strerror)


def _manifest_time_s(folder: Path) -> float:
    """-1 if the folder has no manifest."""
    for path in (folder / RunFile.MANIFEST, copy_of(folder / RunFile.MANIFEST)):
        with contextlib.suppress(OSError):
            return path.stat().st_mtime
    return -1.0


def manifest_fields(folder: Path) -> dict[str, Any]:
    """The unchecked `name`, `organiser` and other fields of a manifest of any format; empty if it cannot be read."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        return dict(json.loads(read_state(folder / RunFile.MANIFEST)[SIGNATURE_BYTES:]))
    return {}


def blobs_of(folder: Path, *, budget: BlobBudget | None = None) -> BlobStore:
    """The blobs of the run in this folder.

    Runs never share a store. A member can ask for any blob, and an organiser can name any blob in a manifest, so either
    could get the files of another run.
    """
    return BlobStore(folder / RunFile.BLOBS, budget=budget)


def peer_home(folder: Path) -> Home:
    """The home of the peer that `train` or `Host` starts for the run in this folder. That peer needs a key of its own."""
    return Home(folder / RunFile.PEER)


def keep_manifest(folder: Path, signed: SignedManifest) -> None:
    """Write the manifest into the folder of its run, and mark this run as the latest one of the home.

    If the file already holds this manifest, it is not written again, so that a full disk cannot destroy it.

    Raises:
        UserError: the file cannot be written.
    """
    path = folder / RunFile.MANIFEST
    try:
        write_state(path, signed.pack())
        migrate_files(folder)
    except OSError as error:
        raise _unwritable(folder, error) from None
    _record_start(folder)


def kept_manifest(folder: Path) -> SignedManifest:
    """Read the manifest from the folder of a run, and check its signature.

    Raises:
        UserError: the file is damaged, cannot be read, or is of a version that this one does not understand.
    """
    path = folder / RunFile.MANIFEST
    remedy = "join the run again with --peer LINK to repair it"
    try:
        return SignedManifest.unpack(read_state(path))
    except OSError as error:
        raise UserError(f"cannot read {path}: {error.strerror}; {remedy}") from None
    except VersionError:
        raise
    except UserError as error:
        raise UserError(f"{path} is damaged ({error}); {remedy}") from None


def keep_certificate(folder: Path, certificate: Certificate) -> None:
    """Store this node's certificate in the folder of a run. It needs no secret of the invitation link.

    Raises:
        UserError: the file cannot be written.
    """
    try:
        write_state(folder / RunFile.CERTIFICATE, encode_message(certificate))
    except OSError as error:
        raise _unwritable(folder, error) from None


def read_certificate(folder: Path) -> Certificate | None:
    """This node's certificate for a run; None if the file is missing or damaged."""
    try:
        return load_state(
            folder / RunFile.CERTIFICATE,
            lambda data: decode_message(data, Certificate),
            consequence="this peer needs its invitation link again",
        )
    except OSError:
        return None


def keep_local_addresses(folder: Path, addresses: list[str]) -> None:
    """Note where programs on this machine reach the node. If that fails, `llm-node status` asks other nodes."""
    with contextlib.suppress(OSError):
        write_state(folder / RunFile.LOCAL_ADDRESSES, _STRINGS.dump_json(addresses), is_cache=True)


def note_export(folder: Path, export: Path) -> None:
    """Remember for `llm-node runs` where the run in `folder` was exported."""
    path = folder / RunFile.EXPORTS
    earlier = [name for name in read_list(path) if name != str(export.absolute())]
    with contextlib.suppress(OSError):
        write_state(path, json.dumps([*earlier, str(export.absolute())]).encode(), is_cache=True)


def read_list(path: Path) -> list[str]:
    """The addresses or paths in a file; empty if the file is missing or damaged."""
    try:
        return (
            load_state(path, _STRINGS.validate_json, consequence="these addresses are forgotten", is_cache=True) or []
        )
    except OSError:
        return []


def _unwritable(path: Path, error: OSError) -> UserError:
    return UserError(f"cannot write {path}: {error.strerror}; free some space or choose another --home")


def load_run(home: Home, run: str | None) -> tuple[Manifest, Path]:
    """The manifest and folder of the run that `Home.find_run` finds.

    Raises:
        UserError: no run fits, several do, or it is damaged or cannot be migrated.
    """
    folder = home.run(RunId(home.find_run(run).name))
    return kept_manifest(folder).manifest, folder
