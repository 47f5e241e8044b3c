"""The manifest with its organiser's signature.

The organiser's key signs the canonical form (protocol/run/manifest.py). Since the manifest names the organiser, any peer can
pass it on: a newcomer checks the signature, not the sender. The signature is checked before the fields. An organiser signs
only what its own version accepts, so a signed manifest that this version refuses was made by another version.
"""

import contextlib
import hashlib
import json
from dataclasses import dataclass
from typing import Any, Self

from protocol.errors import UserError, VersionError
from protocol.identity import SIGNATURE_BYTES, Identity, PeerId, verify
from protocol.run.kinds import OLDER_FORMAT, manifest_from_canonical
from protocol.run.manifest import Manifest, canonical_json
from protocol.version import OLDEST_STORED_FORMAT, STORED_FORMAT, upgrade_here
from protocol.wire.messages import MAX_MESSAGE_BYTES

_DOMAIN = "manifest"


class UnreadableRunError(VersionError):
    """A manifest has a valid signature, but this version does not understand it. Any node can sign one for itself."""

    def __init__(self, message: str, *, run: str = "", organiser: str = "") -> None:
        super().__init__(message)
        self.run = run
        self.organiser = organiser


@dataclass(frozen=True, slots=True)
class SignedManifest:
    """A manifest with its organiser's signature. Create it with `sign` or `unpack`, so that the signature is valid."""

    manifest: Manifest
    signature: bytes

    @classmethod
    def sign(cls, manifest: Manifest, identity: Identity) -> Self:
        """Sign `manifest` with the organiser's key.

        Raises:
            UserError: the manifest names another organiser.
        """
        if identity.peer_id != manifest.organiser:
            raise UserError(
                f"the manifest names {manifest.organiser} as organiser, but this identity is {identity.peer_id}; "
                "use the organiser's identity or change that line"
            )
        return cls(manifest, identity.sign(_DOMAIN, manifest.canonical()))

    def pack(self) -> bytes:
        """64 bytes of signature, then the canonical form."""
        return self.signature + self.manifest.canonical()

    @classmethod
    def unpack(cls, data: bytes) -> Self:
        """Read and check the output of `pack`, from a file or from a peer.

        Raises:
            UnreadableRunError: another version has made it.
            UserError: `data` is too long, not in canonical form, or not signed by its organiser.
        """
        fields = _signed_fields(data)
        signature, canonical = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
        try:
            return cls(manifest_from_canonical(canonical), signature)
        except UserError as error:
            run = hashlib.sha256(canonical).hexdigest()
            reason = _why_unreadable(fields["format"], error)
            raise UnreadableRunError(reason, run=run, organiser=fields["organiser"]) from None


def format_of(data: bytes) -> int:
    """The format of a signed manifest of any version. Raises UserError unless its signature is valid."""
    return int(_signed_fields(data)["format"])


def _signed_fields(data: bytes) -> dict[str, Any]:
    """Check the length, the form and the signature, which are the same in all formats."""
    if len(data) > MAX_MESSAGE_BYTES:
        raise UserError(f"manifest is longer than {MAX_MESSAGE_BYTES} bytes; get it from another peer")
    signature, canonical = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
    fields = _fields_of(canonical)
    if not verify(PeerId(fields["organiser"]), _DOMAIN, canonical, signature):
        raise UserError("manifest is not signed by the organiser it names; get it from another peer")
    return fields


def _fields_of(canonical: bytes) -> dict[str, Any]:
    with contextlib.suppress(ValueError, RecursionError):
        match fields := json.loads(canonical):
            case {"organiser": str(), "format": int()} if canonical_json(fields) == canonical:
                return dict(fields)
    raise UserError("manifest is not in canonical form; get it from another peer")


def _why_unreadable(found_format: int, error: UserError) -> str:
    if found_format < OLDEST_STORED_FORMAT:
        return OLDER_FORMAT
    detail = f" ({error})" if found_format <= STORED_FORMAT else ""
    return upgrade_here(f"the run needs a newer version{detail}")
