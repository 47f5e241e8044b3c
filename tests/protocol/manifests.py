"""A valid manifest in all its forms, and the peers that sign and fetch it in tests."""

from protocol.run.kinds import CustomManifest
from protocol.run.manifest import CustomSpec, InitialStateSpec
from protocol.run.signed_manifest import SignedManifest
from tests.protocol.samples import identity, manifest

ORGANISER, PEER, NEWCOMER = identity(0), identity(1), identity(2)
VALID = manifest(ORGANISER)
CANONICAL = VALID.canonical()
SIGNED = SignedManifest.sign(VALID, ORGANISER)
CUSTOM = CustomManifest(
    kind="custom",
    name="digits",
    organiser=VALID.organiser,
    custom=CustomSpec(num_values=4),
    initial_state=InitialStateSpec(files=["33" * 32]),
)
