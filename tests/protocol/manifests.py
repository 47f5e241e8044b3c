"""A valid manifest in all its forms, and the peers that sign and fetch it in tests."""

from protocol.run.signed_manifest import SignedManifest
from tests.protocol.samples import identity, manifest

ORGANISER, PEER, NEWCOMER = identity(0), identity(1), identity(2)
VALID = manifest(ORGANISER)
CANONICAL = VALID.canonical()
SIGNED = SignedManifest.sign(VALID, ORGANISER)
