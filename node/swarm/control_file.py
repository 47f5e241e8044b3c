"""The newest control record of a run (protocol/run/control.py) in this node's folder.

The organiser's commands run beside the bootstrap node. Both change the record through this file, under a lock, and the
node notices the changes at its next heartbeat.
A revoked peer gets no further record, but only the signed revocations. They are stored beside the record, so that the peer
stays out even if no node answers at its next start.
"""

import contextlib
import fcntl
from collections.abc import Iterator
from pathlib import Path

from node.storage.layout import RunFile
from protocol.errors import ProtocolError, UserError
from protocol.helpers.state_files import load_state, read_state, write_state
from protocol.identity import Identity
from protocol.run.control import Control, SignedRevocations, pack_control, unpack_control
from protocol.run.manifest import Manifest
from protocol.run.run_facts import RunFacts
from protocol.wire.messages import decode_message, encode_message


class ControlFile:
    """The file `control.bin` in the folder of a run."""

    def __init__(self, folder: Path, manifest: Manifest) -> None:
        self.path = folder / RunFile.CONTROL
        self._revocations_path = folder / RunFile.REVOCATIONS
        self._manifest = manifest

    @property
    def is_awaited(self) -> bool:
        """Whether this home has lost the record, and must get the newest one from the peers before it signs another."""
        return self.path.with_suffix(".awaited").exists()

    def set_awaited(self, is_awaited: bool) -> None:
        """Change `is_awaited` for all processes. Raises like `locked`."""
        with self.locked():
            if is_awaited:
                self.path.with_suffix(".awaited").touch()
            else:
                self.path.with_suffix(".awaited").unlink(missing_ok=True)

    def read_signed(self) -> bytes:
        """The unchecked content; empty if the file cannot be read."""
        with contextlib.suppress(OSError):
            return read_state(self.path)
        return b""

    def read_revocations(self) -> SignedRevocations | None:
        """The stored revocations, whose signature is not checked yet; None if there are none."""
        with contextlib.suppress(OSError, ProtocolError):
            return decode_message(read_state(self._revocations_path), SignedRevocations)
        return None

    def read_facts(self) -> RunFacts:
        """The facts with the stored record and revocations, as far as these are valid."""
        facts = RunFacts(self._manifest)
        with contextlib.suppress(ProtocolError):
            facts.update(self.read_signed())
        facts.add_revocations(self.read_revocations())
        return facts

    def read(self) -> Control:
        """The record; the initial one if the file is missing, or damaged like its copy."""
        consequence = "`amend`, `finish` and `rollback` are forgotten until another node sends the record"
        with contextlib.suppress(OSError):
            stored = load_state(self.path, lambda data: unpack_control(data, self._manifest), consequence=consequence)
            if stored is not None:
                return stored
        return Control.initial(self._manifest)

    @contextlib.contextmanager
    def locked(self) -> Iterator[Control]:
        """Keep other processes from changing the record inside the block; yields the current record.

        Raises:
            UserError: a file in the run's folder cannot be written, also inside the block.
        """
        try:
            with self.path.with_suffix(".lock").open("a") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX)
                yield self.read()
        except OSError as error:
            raise UserError(f"cannot write in {self.path.parent}: {error.strerror}; free some space there") from None

    def keep(self, signed: bytes) -> None:
        """Store a valid record that another node has sent, unless the file has a newer one. Raises like `locked`."""
        with self.locked() as stored:
            if unpack_control(signed, self._manifest).number > stored.number:
                write_state(self.path, signed)

    def keep_facts(self, facts: RunFacts) -> None:
        """Store the record and the revocations that other nodes have sent. Raises like `locked`."""
        if facts.signed_revocations is not None:
            with self.locked():
                write_state(self._revocations_path, encode_message(facts.signed_revocations))
        if facts.signed_control:
            self.keep(facts.signed_control)

    def sign(self, changed: Control, organiser: Identity) -> None:
        """Give a changed record the next number, sign it and store it. Call this inside `locked`.

        Raises:
            VersionError: the record has fields that must be obeyed, and this version would drop them.
            UserError: the peers' record is still awaited.
        """
        if self.is_awaited:
            raise UserError(
                "this home does not know the run's newest state yet; wait until `llm-node bootstrap --peer ADDRESS` has "
                "published the run"
            )
        changed.check_understood()
        signed = pack_control(changed.model_copy(update={"number": changed.number + 1}), organiser)
        unpack_control(signed, self._manifest)  # a record that peers would refuse must not replace a valid one
        write_state(self.path, signed)
