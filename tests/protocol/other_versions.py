"""What other versions of llm-node could send."""

import hashlib
import json
from typing import Any

from protocol.identity import Identity, RunId
from protocol.run.control import Control
from protocol.run.manifest import Manifest, canonical_json
from protocol.run.private_streams import serve_private
from protocol.run.signed_manifest import SignedManifest
from protocol.version import VERSION
from protocol.wire.messages import pack, write_frame
from protocol.wire.transport import Stream, Transport
from tests.protocol.samples import ORGANISER, manifest

SIGNED = SignedManifest.sign(manifest(ORGANISER), ORGANISER)
LATER = "999.0.0"


def signed_with(signer: Identity = ORGANISER, **changes: Any) -> bytes:
    """A signed manifest in which these fields are replaced."""
    body = canonical_json(json.loads(SIGNED.manifest.canonical()) | {"organiser": signer.peer_id} | changes)
    return signer.sign("manifest", body) + body


def id_of(signed: bytes) -> RunId:
    return RunId(hashlib.sha256(signed[64:]).hexdigest())


def answer_with(transport: Transport, protocol: str, data: bytes) -> None:
    async def answer(stream: Stream) -> None:
        await write_frame(stream, data)

    serve_private(transport, protocol, answer)


def assert_asks_to_upgrade(error: BaseException) -> None:
    assert f"this machine has llm-node {VERSION} and must upgrade; " in str(error)
    assert str(error).isprintable()


def control_with(run: Manifest, **fields: Any) -> bytes:
    body = pack(Control.initial(run).model_dump() | {"number": 1000} | fields)
    return ORGANISER.sign("control", body) + body
