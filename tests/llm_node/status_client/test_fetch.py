"""The two clients of `llm-node status`. Each runs in a process of its own."""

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
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest

from node.status.document import serve_status
from protocol.run.gate import Gate
from protocol.run.invitation_link import InvitationLink
from protocol.run.membership import Membership
from protocol.run.run_facts import RunFacts
from tests import ROOT
from tests.node.status.samples import document_of, record
from tests.protocol.nodes import transport_in
from tests.protocol.samples import ORGANISER, identity, manifest, ticket

pytestmark = pytest.mark.slow

net = pytest.mark.net
Ask = Callable[..., list[dict[str, Any]]]
OTHER_PEER = "12D3KooWEyoppNCUx8Yx66oV9fJnriXwCcXwDDUA2kj6vnc6iDEp"
DOCUMENT = document_of(record(1, name="Zoë"), record(2)).model_dump(mode="json")


class Program:
    """A process that answers each line of JSON with another one. It ends when its standard input is closed."""

    def __init__(self, module: str, *arguments: str) -> None:
        pipe, command = subprocess.PIPE, [sys.executable, "-m", module, *arguments]
        self.process = subprocess.Popen(command, cwd=ROOT, stdin=pipe, stdout=pipe, stderr=pipe, text=True)

    def ask(self, question: Any) -> Any:
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        self.process.stdin.write(json.dumps(question) + "\n")
        self.process.stdin.flush()
        return json.loads(self.process.stdout.readline())


@pytest.fixture(scope="module", params=[[], ["libp2p"]], ids=["py-libp2p", "p2pd"])
def missing(request: pytest.FixtureRequest) -> list[str]:
    """The packages that count as not installed."""
    if not request.param and find_spec("libp2p") is None:
        pytest.skip("needs the extra `status`")
    return list(request.param)


def status_command(missing: list[str], *options: str) -> list[str]:
    code = f"import sys; sys.modules.update(dict.fromkeys({missing})); from llm_node.__main__ import main; main()"
    return [sys.executable, "-c", code, "status", "--timeout=300", *options]


@pytest.fixture(scope="module")
def ask(missing: list[str]) -> Iterator[Ask]:
    """A function that asks for the status of the peers at some addresses. One process serves all tests."""
    client = Program("tests.llm_node.status_client.status_client", *missing)
    yield lambda *addresses, timeout_s=300.0: client.ask([timeout_s, *addresses])
    loaded, errors = client.process.communicate()
    assert errors == ""
    allowed = {"hivemind"} if missing else set()  # it is loaded only if a test gets as far as dialling
    assert set(json.loads(loaded)) <= allowed, "the client must not import slow packages"


@net
async def test_the_client_reads_the_status_of_a_running_node(ask: Ask, missing: list[str], tmp_path: Path) -> None:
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
        command = status_command(missing, "--json", "--peer", link.encode())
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


EXPECTED = {
    "garbage": ("ProtocolError", "status document"),
    "foreign": ("ProtocolError", "status document"),
    "huge": ("ProtocolError", "are allowed"),
    "short": ("UserError", "closed the connection"),
    "empty": ("UserError", "closed the connection"),
    "broken": ("UserError", "closed the connection"),
    "other": ("UserError", "does not provide its status"),
    "hanging": ("UserError", "did not answer within 1 s"),
}


@net
@pytest.mark.skipif(find_spec("libp2p") is None, reason="its misbehaving peers need the extra `status`")
def test_invalid_answers_and_missing_ones_are_reported_in_one_line(ask: Ask) -> None:
    peers = Program("tests.llm_node.status_client.status_peers")
    addresses = peers.ask(DOCUMENT)
    assert set(addresses) == {"honest", "broken_once", *EXPECTED}
    hanging = addresses.pop("hanging")
    outcomes = dict(zip(addresses, ask(*addresses.values()), strict=True))
    (outcomes["hanging"],) = ask(hanging, timeout_s=1.0)
    peers.process.kill()
    peers.process.communicate()
    assert outcomes["honest"] == outcomes["broken_once"] == {"document": DOCUMENT}
    for kind, (error, text) in EXPECTED.items():
        assert outcomes[kind]["error"] == error, kind
        assert text in outcomes[kind]["text"], kind
        assert "\n" not in outcomes[kind]["text"]


TIMING_OUT = """
import gc, sys, psutil, trio
from llm_node.status_client import light_client
from tests.llm_node.status_client.status_client import ask

def remember_limit(seconds):
    limit = move_on_after(seconds)
    if seconds == 1000.0:  # py-libp2p has other limits
        limits.append(limit)
    return limit

async def time_out(*args, **options):
    limits[0].cancel()
    await trio.sleep_forever()

gc.disable()  # it would close the socket
limits, move_on_after = [], trio.move_on_after
trio.move_on_after = remember_limit
light_client._show_credentials = time_out
print(ask(sys.argv[1], 1000.0)["text"])
print(len(psutil.Process().net_connections("tcp")), "sockets")
"""
"""Asks a peer for its status. The time limit ends as soon as the stream is open, however long that takes."""


@net
@pytest.mark.skipif(find_spec("libp2p") is None, reason="needs the extra `status`")
def test_py_libp2p_closes_its_socket_after_a_timeout() -> None:
    peers = Program("tests.llm_node.status_client.status_peers")
    command = [sys.executable, "-c", TIMING_OUT, peers.ask(DOCUMENT)["hanging"]]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    peers.process.kill()
    peers.process.communicate()
    assert "did not answer within" in done.stdout, done.stderr
    assert done.stdout.splitlines()[-1] == "0 sockets"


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
def test_ctrl_c_ends_the_client_without_a_traceback(missing: list[str]) -> None:
    before = signal.signal(
        signal.SIGINT, signal.default_int_handler
    )  # it is ignored if the tests run in the background
    with socket.create_server(("127.0.0.1", 0)) as server:
        address = f"/ip4/127.0.0.1/tcp/{server.getsockname()[1]}/p2p/{OTHER_PEER}"
        command = status_command(missing, "--peer", address)
        client = subprocess.Popen(command, cwd=ROOT, stderr=subprocess.PIPE, text=True)
        with server.accept()[0] as connection:
            connection.recv(1)  # before its greeting, py-libp2p would not close the new socket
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
    """The tests have no public network, so the call fails. Even with py-libp2p installed, p2pd must try it."""
    command = status_command([], f"--peer=/p2p-circuit/p2p/{OTHER_PEER}", f"--home={tmp_path}")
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
