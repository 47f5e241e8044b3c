"""The folder in which a node stores its files.

    <home>/identity.key            the peer's Ed25519 key, 0600 (see `llm-node identity`)
    <home>/limits.toml             the owner's limits; beside it `pause` and traffic.json (node/limits/)
    <home>/prepared/               the blobs that `llm-node init` has made; never served from here
    <home>/public_nodes.txt        public IPFS nodes that have answered; a cache without a copy
    <home>/train/                  the manifests that `llm-node train` has made (bootstrap/saved_run.py)
    <home>/wandb/                  the files of the library `wandb`, with `--wandb`
    <home>/runs/<run id>/          manifest.bin, blobs/, checkpoints/, peers.json, reputations.json, events.jsonl, status.db
    <home>/runs/<run id>/stages/   for each stage that this machine holds, a folder with blobs/ and checkpoints/
    <home>/runs/<run id>/peer/     the home of the peer inside `llm-node train`

Small files have a second copy, `<name>.copy` (protocol/helpers/state_files.py).
The home is `--home`, else $LLM_NODE_HOME, else ~/.llm-node.
"""

from __future__ import annotations

import contextlib
import hashlib
import logging
import os
import shlex
from dataclasses import dataclass
from pathlib import Path

from pydantic import TypeAdapter

from protocol.blobs.budget import BlobBudget
from protocol.blobs.store import BlobStore
from protocol.errors import UserError, VersionError
from protocol.helpers.private_folders import make_private
from protocol.helpers.state_files import load_state, read_state, write_state
from protocol.identity import RunId
from protocol.run.invitations import Certificate
from protocol.run.manifest import InitialStateSpec, Manifest
from protocol.run.signed_manifest import SignedManifest, format_of
from protocol.version import FORMAT, upgrade_here
from protocol.wire.messages import decode_message, encode_message

logger = logging.getLogger(__name__)

ADDRESSES_FILE = "addresses.json"
"""In the organiser's folder of a run: the addresses for new invitation links."""
RELAYS_FILE = "relays.json"
"""Beside it: the public relays for new invitation links."""
LOCAL_FILE = "local.json"
"""In the folder of a run: where programs on this machine reach the home's node."""
MAX_STATUS_FILE_BYTES = 48 << 20
"""The room for status.db in the folder of a run."""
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
        """Like `named`, but the folder is created if it is missing, and closed to other users.

        Args:
            any_format: skip `check_format`. This is for commands that read no file of the home but the key.

        Raises:
            UserError: the folder cannot be created, closed or written, or it has another format.
        """
        home = cls.named(root)
        path = home.root
        try:
            if make_private(path) and home._had_another_use():
                logger.warning("only you can open %s from now on, because a home contains secrets", path)
            (path / "runs").mkdir(exist_ok=True)
        except OSError as error:
            raise UserError(f"cannot use {path} as home: {error.strerror}; {OTHER_HOME}") from None
        if not os.access(path, os.W_OK):
            raise UserError(f"home {path} is not writable; choose another with --home")
        if not any_format:
            home.check_format()
        return home

    def _had_another_use(self) -> bool:
        names = {path.name for path in self.root.iterdir()}
        return bool(names) and names.isdisjoint({"runs", self.identity.name, self.limits.name, self.prepared.name})

    def check_format(self) -> None:
        """Raise VersionError if a run in this home has another format. Its other files could be mistaken for damaged ones.

        Only a manifest with a valid signature counts, so damage cannot look like another format.
        """
        for path in self.root.glob("runs/*/manifest.bin"):
            found = FORMAT
            with contextlib.suppress(OSError, UserError):  # `kept_manifest` reports these
                found = format_of(read_state(path))
            if found > FORMAT:
                raise VersionError(upgrade_here(f"the home {self.root} has a newer format"))
            if found < FORMAT:
                raise VersionError(
                    f"the home {self.root} has an older format, which this version cannot read; {self._renewal_remedy()}"
                )

    def _renewal_remedy(self) -> str:
        """How to get a new home with the same key. Trusted invitations stay valid with it, so their revocations must stay too."""
        old = Path(f"{self.root}.old")
        command = shlex.join(
            ["llm-node", "identity", "restore", str(old / self.identity.name), "--home", str(self.root)]
        )
        if (self.root / "organiser").exists():
            command += f" && {shlex.join(['cp', '-a', str(old / 'organiser'), str(self.root)])}"
        losing_limits = " (you must set your limits again)" if self.limits.exists() else ""
        return f"rename it to {old}{losing_limits}, and then keep your key with: {command}"

    @property
    def identity(self) -> Path:
        """The key file."""
        return self.root / "identity.key"

    @property
    def prepared(self) -> Path:
        """The folder of the blobs that `init` makes. The run's id is not known until its manifest is published."""
        return self.root / "prepared"

    @property
    def limits(self) -> Path:
        """The file with the owner's limits."""
        return self.root / "limits.toml"

    @property
    def pause(self) -> Path:
        """The file that exists while the owner has paused the peer."""
        return self.root / "pause"

    @property
    def traffic(self) -> Path:
        """The file with the traffic of each month."""
        return self.root / "traffic.json"

    @property
    def public_nodes(self) -> Path:
        """The file with the public IPFS nodes that have answered last."""
        return self.root / "public_nodes.txt"

    def organiser_folder(self) -> Path:
        """The folder for an organiser's secrets, created if missing.

        Raises:
            UserError: the folder cannot be created.
        """
        path = self.root / "organiser"
        try:
            path.mkdir(mode=0o700, exist_ok=True)
        except OSError as error:
            raise _unwritable(path, error) from None
        return path

    def draft_notes(self) -> list[Path]:
        """One file for each manifest that `init` has written and that is not published yet. It lists the manifest's blobs."""
        return [*self.root.glob("organiser/*.draft")]

    def run(self, run: RunId) -> Path:
        """The folder of one run, created if missing.

        Raises:
            UserError: the folder cannot be created.
        """
        path = self.root / "runs" / run
        try:
            path.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise _unwritable(path, error) from None
        return path

    def runs(self) -> list[Path]:
        """Folders of all runs in this home, the most recently used last."""
        found = [path for path in self.root.glob("runs/*") if (path / "manifest.bin").is_file()]
        return sorted(found, key=lambda path: (path / "manifest.bin").stat().st_mtime)


def blobs_of(folder: Path, *, budget: BlobBudget | None = None) -> BlobStore:
    """The blobs of the run in this folder.

    Runs never share a store. A member can ask for any blob, and an organiser can name any blob in a manifest, so either
    could get the files of another run.
    """
    return BlobStore(folder / "blobs", budget=budget)


def checkpoint_files(folder: Path) -> list[Path]:
    """The checkpoints of the run in this folder, with those of its stages."""
    return [*folder.glob("checkpoints/*.checkpoint"), *folder.glob("stages/*/checkpoints/*.checkpoint")]


def peer_home(folder: Path) -> Home:
    """The home of the peer that `train` starts for the run in this folder. That peer needs a key of its own."""
    return Home(folder / "peer")


def base_path_file(folder: Path, state: InitialStateSpec) -> Path:
    """The file in the organiser's `folder` that has the absolute path or the Hub name of the model with these weights.

    Another organiser can use the same weights and claim another origin for them. That gives another file.
    """
    origin = (state.pretrained.name, state.pretrained.revision) if state.pretrained else ()
    return folder / f"{hashlib.sha256(' '.join([*state.blobs, *origin]).encode()).hexdigest()}.path"


def keep_manifest(folder: Path, signed: SignedManifest) -> None:
    """Write the manifest into the folder of its run, and mark this run as the latest one of the home.

    If the file already holds this manifest, only its time is updated, so that a full disk cannot destroy it.

    Raises:
        UserError: the file cannot be written.
    """
    path = folder / "manifest.bin"
    try:
        write_state(path, signed.pack())
        os.utime(path)
    except OSError as error:
        raise _unwritable(folder, error) from None


def kept_manifest(folder: Path) -> SignedManifest:
    """Read the manifest from the folder of a run, and check its signature.

    Raises:
        UserError: the file is damaged, cannot be read, or is of a version that this one does not understand.
    """
    path = folder / "manifest.bin"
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
        write_state(folder / "certificate.bin", encode_message(certificate))
    except OSError as error:
        raise _unwritable(folder, error) from None


def read_certificate(folder: Path) -> Certificate | None:
    """This node's certificate for a run; None if the file is missing or damaged."""
    try:
        return load_state(
            folder / "certificate.bin",
            lambda data: decode_message(data, Certificate),
            consequence="this peer needs its invitation link again",
        )
    except OSError:
        return None


def keep_local_addresses(folder: Path, addresses: list[str]) -> None:
    """Write LOCAL_FILE. If that fails, `llm-node status` asks other nodes."""
    with contextlib.suppress(OSError):
        write_state(folder / LOCAL_FILE, _STRINGS.dump_json(addresses), is_cache=True)


def read_list(path: Path) -> list[str]:
    """The addresses in a file; empty if the file is missing or damaged."""
    try:
        return load_state(path, _STRINGS.validate_json, consequence="these addresses are forgotten") or []
    except OSError:
        return []


def _unwritable(path: Path, error: OSError) -> UserError:
    return UserError(f"cannot write {path}: {error.strerror}; free some space or choose another --home")


def load_run(home: Home, run: str | None) -> tuple[Manifest, Path]:
    """The manifest and folder of a run in this home.

    Args:
        run: name of the run or beginning of its id; None for the latest run.

    Raises:
        UserError: no run fits, or several do.
    """
    fitting: list[tuple[Manifest, Path]] = []
    damaged: list[UserError] = []
    for folder in home.runs():
        try:
            manifest = kept_manifest(folder).manifest
        except UserError as error:
            damaged.append(error)
            continue
        if run is None or manifest.name == run or manifest.run_id.startswith(run):
            fitting.append((manifest, folder))
    if len({manifest.run_id for manifest, _ in fitting}) > 1 and run is not None:
        ids = ", ".join(manifest.run_id[:12] for manifest, _ in fitting)
        raise UserError(f"several runs fit {run!r}; choose one of {ids} with --run")
    if fitting:
        return fitting[-1]
    if damaged:
        raise damaged[-1]
    named = "" if run is None else f" {run!r}"
    raise UserError(f"no run{named} in {home.root}; join one first, or choose another home with --home")
