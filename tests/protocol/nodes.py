"""Real libp2p nodes for tests: in the test's process, or in their own (`python -m tests.protocol.nodes`)."""

import asyncio
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psutil
import pytest

from protocol.identity import Identity, PeerId
from protocol.libp2p.process import DaemonConfig
from protocol.libp2p.relay_server import relay_server
from protocol.libp2p.transport import Libp2pTransport
from protocol.run.relay_users import RelayUsers
from protocol.wire.transport import RecordVersion, Validator
from tests import ROOT
from tests.protocol.simulated.peers import echo

ECHO = "/llm-node/echo/1"


def validate(key: str, subkey: str, value: bytes, expires_at_s: float) -> RecordVersion | None:
    return (expires_at_s, 0) if key.startswith("run/") and value.startswith(subkey.encode()) else None


def free_port() -> int:
    """A TCP port on which no program listens."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        return int(server.getsockname()[1])


def transport_in(folder: Path, *, validator: Validator | None = validate, **config: Any) -> Libp2pTransport:
    """A transport with its key in `folder`, which serves ECHO."""
    config.setdefault("listen", ["/ip4/127.0.0.1/tcp/0"])
    transport = Libp2pTransport(
        identity=Identity.load_or_create(folder / "key"),
        config=DaemonConfig(**config),
        validator=validator,
    )
    transport.handle(ECHO, echo)
    return transport


def relay_server_in(folder: Path, organiser: PeerId) -> Libp2pTransport:
    """A relay server for one organiser, with its files in `folder`."""
    config = DaemonConfig(listen=["/ip4/127.0.0.1/tcp/0"])
    users = RelayUsers([organiser], admits_public=False, file=folder / "revocations.json", unix_time=time.time)
    return relay_server(Identity.load_or_create(folder / "key"), config, users)


def stay_on_relays(monkeypatch: pytest.MonkeyPatch) -> None:
    """Turn hole punching off."""
    monkeypatch.setattr("protocol.libp2p.hole_punching.HolePunching._begin_attempt", lambda self, peer: None)


async def answers(transport: Libp2pTransport, peer: PeerId) -> bool:
    async with await transport.open(peer, ECHO) as stream:
        await stream.write(b"x")
        return await stream.read_exactly(1) == b"x"


def daemon_of(folder: Path) -> psutil.Process:
    """The p2pd of the transport in `folder`."""
    for process in psutil.process_iter(["cmdline"]):
        if f"-id={folder / 'key'}" in (process.info["cmdline"] or ()):
            return process
    raise AssertionError("the transport has no p2pd")


@contextmanager
def node_process(folder: Path) -> Iterator[tuple[subprocess.Popen[str], str]]:
    """A node in its own process, and its address."""
    command = [sys.executable, "-m", "tests.protocol.nodes", str(folder)]
    with subprocess.Popen(command, cwd=ROOT, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield process, process.stdout.readline().strip()
        finally:
            process.kill()


async def main(folder: Path) -> None:
    async with transport_in(folder) as transport:
        sys.stdout.write((await transport.addresses())[0] + "\n")
        sys.stdout.flush()
        await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
