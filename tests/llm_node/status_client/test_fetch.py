"""The client of `llm-node status`. It runs in a process of its own, which must not load torch."""

import asyncio
import json
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from node.status.document import STATUS_PROTOCOL, serve_status
from protocol.run.gate import Gate
from protocol.run.invitation_link import InvitationLink
from protocol.run.membership import Membership
from protocol.run.private_streams import serve_private
from protocol.run.run_facts import RunFacts
from protocol.wire.transport import Stream
from tests import ROOT
from tests.node.status.samples import document_of, record
from tests.protocol.nodes import transport_in
from tests.protocol.samples import ORGANISER, identity, manifest, ticket

pytestmark = pytest.mark.slow

net = pytest.mark.net
Ask = Callable[..., list[dict[str, Any]]]
OTHER_PEER = "12D3KooWEyoppNCUx8Yx66oV9fJnriXwCcXwDDUA2kj6vnc6iDEp"
DOCUMENT = document_of(record(1, name="Zoë"), record(2)).model_dump(mode="json")


def status_command(*options: str) -> list[str]:
    return [sys.executable, "-m", "llm_node", "status", "--timeout=300", *options]


@pytest.fixture(scope="module")
def ask() -> Iterator[Ask]:
    """A function that asks for the status of the peers at some addresses. One process serves all tests."""
    pipe, command = subprocess.PIPE, [sys.executable, "-m", "tests.llm_node.status_client.status_client"]
    client = subprocess.Popen(command, cwd=ROOT, stdin=pipe, stdout=pipe, stderr=pipe, text=True)

    def outcomes(*addresses: str, timeout_s: float = 300.0) -> list[dict[str, Any]]:
        assert client.stdin is not None
        assert client.stdout is not None
        client.stdin.write(json.dumps([timeout_s, *addresses]) + "\n")
        client.stdin.flush()
        return list(json.loads(client.stdout.readline()))

    yield outcomes
    loaded, errors = client.communicate()
    assert errors == ""
    assert json.loads(loaded) == [], "the client must not import slow packages"


@net
async def test_the_client_reads_the_status_of_a_running_node(ask: Ask, tmp_path: Path) -> None:
    transport = transport_in(tmp_path, validator=None)
    document = document_of(*(record(i, name=f"Zoë {i}") for i in range(400)))
    facts = RunFacts(manifest(ORGANISER))
    Gate(transport, Membership(facts, unix_time=time.time))
    serve_status(transport, lambda: document)
    async with transport:
        address = (await transport.addresses())[0]
        place, peer = address.rsplit("/", 1)
        named = address.replace("/ip4/127.0.0.1/", "/dns4/localhost/")
        closed_port = f"/ip4/127.0.0.1/tcp/1/p2p/{peer}"
        addresses = (address, f"{closed_port} {named}", closed_port, f"{place}/{OTHER_PEER}")
        good, by_name, nobody, impostor = await asyncio.to_thread(ask, *addresses)
        link = InvitationLink(run=facts.run, addresses=[address], ticket=ticket())
        command = status_command("--json", "--peer", link.encode())
        printed = await asyncio.to_thread(subprocess.run, command, cwd=ROOT, capture_output=True, text=True, check=True)
        Gate(transport, Membership(RunFacts(manifest(identity(1))), unix_time=time.time))
        (refused,) = await asyncio.to_thread(ask, f"{closed_port} {address}")
    assert refused["text"].startswith("this run needs an invitation; only members")
    assert json.loads(printed.stdout) == good["document"]
    assert len(good["document"]["peers"]) == 400
    assert good["document"]["peers"][0]["name"].startswith("Zoë")
    assert by_name == good
    assert nobody["error"] == "UserError"
    assert "cannot be reached" in nobody["text"]
    assert impostor["error"] == "UserError"
    assert "another peer answers" in impostor["text"]


def frame(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data


@net
async def test_invalid_answers_and_missing_ones_are_reported_in_one_line(ask: Ask, tmp_path: Path) -> None:
    whole = frame(json.dumps(DOCUMENT).encode())
    answers: list[bytes | None] = []

    async def answer(stream: Stream) -> None:
        if (data := answers.pop(0)) is None:
            await asyncio.Event().wait()
        elif data:
            await stream.write(data)

    async def outcome_of(*attempts: bytes | None, timeout_s: float = 300.0) -> dict[str, Any]:
        answers[:] = attempts
        return (await asyncio.to_thread(ask, address, timeout_s=timeout_s))[0]

    async with transport_in(tmp_path / "other", validator=None) as transport:
        address = (await transport.addresses())[0]
        failures = [(await outcome_of(), "UserError", "does not provide its status")]
    transport = transport_in(tmp_path, validator=None)
    serve_private(transport, STATUS_PROTOCOL, answer)
    async with transport:
        address = (await transport.addresses())[0]
        assert await outcome_of(b"", whole) == {"document": DOCUMENT}, "a broken stream is tried again"
        failures += [
            (await outcome_of(frame(b"\x00\xff" * 300)), "ProtocolError", "status document"),
            (await outcome_of(frame(b'{"hello": "world"}')), "ProtocolError", "status document"),
            (await outcome_of(b"\xff" * 1000), "ProtocolError", "are allowed"),
            (await outcome_of(whole[:-10], b""), "UserError", "closed the connection"),
            (await outcome_of(None, timeout_s=1.0), "UserError", "did not answer within 1 s"),
        ]
    for outcome, error, text in failures:
        assert outcome["error"] == error, outcome
        assert text in outcome["text"]
        assert "\n" not in outcome["text"]


@net
def test_servers_that_are_not_libp2p_peers_are_reported_in_one_line(ask: Ask) -> None:
    greetings = {"http": b"HTTP/1.1 400 Bad Request\r\n\r\n", "zeros": b"\x00" * 4000, "silent": b""}
    with ExitStack() as stack:
        addresses = []
        for greeting in greetings.values():
            server = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            threading.Thread(target=greet, args=(server, greeting), daemon=True).start()
            addresses.append(f"/ip4/127.0.0.1/tcp/{server.getsockname()[1]}/p2p/{OTHER_PEER}")
            stack.callback(server.shutdown, socket.SHUT_RDWR)
        outcomes = ask(*addresses, timeout_s=2.0)
    for kind, outcome in zip(greetings, outcomes, strict=True):
        assert outcome["error"] == "UserError", kind
        assert "\n" not in outcome["text"], kind


@net
def test_ctrl_c_ends_the_client_without_a_traceback() -> None:
    before = signal.signal(
        signal.SIGINT, signal.default_int_handler
    )  # it is ignored if the tests run in the background
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"/ip4/127.0.0.1/tcp/{server.getsockname()[1]}/p2p/{OTHER_PEER}"
        command = status_command("--peer", address)
        client = subprocess.Popen(command, cwd=ROOT, stderr=subprocess.PIPE, text=True)
        with server.accept()[0] as connection:
            connection.recv(1)  # the client has begun its handshake
            client.send_signal(signal.SIGINT)
            _, errors = client.communicate()
    signal.signal(signal.SIGINT, before)
    assert (client.returncode, errors) == (130, "")


def greet(server: socket.socket, greeting: bytes) -> None:
    """Send a greeting on each connection and close it. Without a greeting, it stays open until the server ends."""
    held = []
    while True:
        try:
            connection, _ = server.accept()
        except OSError:
            break
        connection.sendall(greeting)
        if greeting:
            connection.close()
        else:
            held.append(connection)
    for connection in held:
        connection.close()


@net
def test_a_node_without_an_open_port_is_called_through_the_public_relays(tmp_path: Path) -> None:
    """The tests have no public network, so the call fails."""
    command = status_command(f"--peer=/p2p-circuit/p2p/{OTHER_PEER}", f"--home={tmp_path}")
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    (line,) = done.stderr.splitlines()
    assert "cannot reach the node" in line
    assert "public relays" in line


def test_addresses_that_the_client_cannot_use_are_refused(ask: Ask) -> None:
    reasons = {
        "localhost:8080": "is not an address",
        f"/dns4/{'a' * 70}/tcp/4001/p2p/{OTHER_PEER}": "cannot be resolved",
    }
    for (address, reason), outcome in zip(reasons.items(), ask(*reasons), strict=True):
        assert outcome["error"] == "UserError", address
        assert reason in outcome["text"]
