"""The manifest with its organiser's signature.

The organiser's key signs the canonical form (protocol/manifest.py). Since the manifest names the organiser, any peer can
pass it on: a newcomer checks the signature, not the sender.
"""

from dataclasses import dataclass
from typing import Self

from protocol.errors import UserError
from protocol.identity import SIGNATURE_BYTES, Identity, PeerId, verify
from protocol.manifest import Manifest
from protocol.wire import MAX_MESSAGE_BYTES

_DOMAIN = "manifest"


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
            UserError: `data` is too long, not a valid manifest in canonical form, or not signed by its organiser.
        """
        if len(data) > MAX_MESSAGE_BYTES:
            raise UserError(f"manifest is longer than {MAX_MESSAGE_BYTES} bytes; get it from another peer")
        signature, canonical = data[:SIGNATURE_BYTES], data[SIGNATURE_BYTES:]
        manifest = Manifest.from_canonical(canonical)
        if not verify(PeerId(manifest.organiser), _DOMAIN, canonical, signature):
            raise UserError("manifest is not signed by the organiser it names; get it from another peer")
        return cls(manifest, signature)
