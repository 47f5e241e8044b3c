"""Ways in which a friend joins an organiser that has no open port, for test_joining.py and the benchmark `joining`.

The organiser runs `llm-node train` and the friend `llm-node join --peer LINK`. Each has a host in a simulated internet,
whose public network consists of kubo nodes. Only the case with `llm-node relay` needs a network option.
"""

import contextlib
import functools
import json
import os
import re
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import psutil

from node.storage.home import Home
from protocol.identity import Identity
from tests.net.internet import HostKind, Internet
from tests.net.process import Event, Fork, NodeProcess, command_line, has_averaged, main_with_pauses
from tests.net.public_network import PublicNetwork
from tests.node.runs import TINY, write_corpus
from tests.waiting import eventually_blocking

SETTINGS = TINY | {
    "model.hidden_size": 256,
    "model.intermediate_size": 1024,
    "inner.step_sequences": 1,
    "inner.lr": 0.001,
    "sync.total_s": 30_000,
    "sync.planned_round_s": 5.0,
    "sync.snapshot_interval_s": 15.0,
}
"""A million weights, which are far more bytes than a meeting at a relay needs. Steps are cheap."""
THROUGH_A_HOLE = "Friends can reach this machine, although it has no open port"
THROUGH_A_RELAY = "Friends can reach this machine through a relay of this run"


class Command:
    """A running program that prints text for people."""

    def __init__(self, process: Fork, errors: Path) -> None:
        self._process = process
        self._errors = errors
        self._lines: list[str] = []
        self._reader = threading.Thread(target=lambda: self._lines.extend(process.stdout), daemon=True)
        self._reader.start()

    @property
    def output(self) -> str:
        """The command's standard output so far, and then its standard error."""
        return "".join(self._lines) + (self._errors.read_text() if self._errors.exists() else "")

    def read_until(self, pattern: str) -> str:
        """The first match in the output. Raises AssertionError if the program ends without it, or takes too long."""
        with contextlib.suppress(AssertionError):
            eventually_blocking(lambda: re.search(pattern, self.output) or not self._reader.is_alive(), poll_s=0.2)
        found = re.findall(pattern, self.output)
        assert found, f"{pattern!r} is not in this output:\n{self.output}"
        return str(found[0])

    @property
    def link(self) -> str:
        return self.read_until(r"llmnode1\S+")

    def kill(self) -> None:
        """Kill it, and then its children. In the other order, it would report their end."""
        children = []
        with contextlib.suppress(psutil.NoSuchProcess):
            children = psutil.Process(self._process.pid).children(recursive=True)
        self._process.kill()
        for child in children:
            with contextlib.suppress(psutil.NoSuchProcess):
                child.kill()
        self._process.wait()
        self._reader.join()
        self._process.stdout.close()


@dataclass(frozen=True, kw_only=True)
class Joining:
    """What happened from the start of a friend's `join` to its first average, or to its end.

    Attributes:
        friend: the process of `join`.
        third_party_bytes: sent and received by the public network, to and from all machines of the run.
        friend_bytes: received by the friend's machine.
        recovery_s: from a disturbance to the next average of a friend that had joined before.
    """

    friend: NodeProcess
    joined: bool
    seconds: float
    third_party_bytes: int
    friend_bytes: int
    recovery_s: float | None = None


class Machines:
    """Starts programs on the hosts of a simulated internet. Each program has its own home."""

    def __init__(self, folder: Path, cleanup: contextlib.ExitStack) -> None:
        self.internet = cleanup.enter_context(Internet([]))
        self.public = cleanup.enter_context(PublicNetwork(self.internet))
        self.folder = folder
        self._temporary = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="net-")))
        self._cleanup = cleanup
        self._hosts: dict[str, int] = {}
        self.commands: dict[str, Command] = {}

    def add(self, **kinds: HostKind) -> None:
        """Add hosts with these names."""
        self._hosts |= {name: self.internet.add_host(kind) for name, kind in kinds.items()}

    def host(self, name: str) -> int:
        return self._hosts[name]

    def run(self, name: str, *arguments: str, program: Callable[[], None] = main_with_pauses) -> Command:
        """Start `llm-node`, or another program that has the option `--home`, on the host `name`."""
        errors = self.folder / f"{name}.err"
        line = [*arguments, f"--home={self.folder / name}"]
        process = Fork(line, temporary=self._temporary, errors=errors, program=self._on_host(name, program))
        self.commands[name] = command = Command(process, errors)
        self._cleanup.callback(command.kill)
        return command

    def train(self, *options: str) -> Command:
        """Start `train` on the host `organiser`, and wait until it trains."""
        arguments = ["train", "--model=1m", f"--data={write_corpus(self.folder / 'corpus')}", "--heldout-tokens=160"]
        arguments += [f"--output={self.folder / 'model'}", "--threads=1", "--verbose"]
        organiser = self.run(
            "organiser", *arguments, *(f"--set={k}={json.dumps(v)}" for k, v in SETTINGS.items()), *options
        )
        organiser.read_until("Training from round")
        return organiser

    def join(self, name: str, link: str) -> Joining:
        """Run `join` on the host `name`, and wait until it has averaged or ended."""
        host = self.host(name)
        third_party_bytes = self.public.traffic_bytes()
        friend_bytes = self.internet.received_bytes(host)
        started_s = time.time()
        arguments = ["join", f"--peer={link}", "--threads=1"]
        program = self._on_host(name, main_with_pauses)
        friend = NodeProcess(name, arguments, folder=self.folder, temporary=self._temporary, program=program)
        self._cleanup.callback(friend.kill)
        average = next_average(friend, since=0)
        return Joining(
            friend=friend,
            joined=average is not None,
            seconds=(time.time() if average is None else average["t"]) - started_s,
            third_party_bytes=self.public.traffic_bytes() - third_party_bytes,
            friend_bytes=self.internet.received_bytes(host) - friend_bytes,
        )

    def _on_host(self, name: str, program: Callable[[], None]) -> Callable[[], None]:
        return self.internet.program(
            self.host(name), functools.partial(_with_peers, self.public.bootstrap_peers, program)
        )


def _with_peers(bootstrap_peers: str, program: Callable[[], None]) -> None:
    """The variable is set only inside a namespace, because outside, its addresses are those of real machines."""
    os.environ["LIBP2P_BOOTSTRAP_PEERS"] = bootstrap_peers
    program()


@contextlib.contextmanager
def machines_in(folder: Path) -> Iterator[Machines]:
    """Leaving the block kills all programs and removes the hosts."""
    with contextlib.ExitStack() as cleanup:
        yield Machines(folder, cleanup)


def next_average(peer: NodeProcess, *, since: int, partner: str | None = None) -> Event | None:
    """The first exchange from the event `since` on in which the peer averages; None if it ends or takes too long."""

    def find() -> Event | None:
        exchanges = (event for event in peer.events[since:] if event["event"] == "exchange")
        return next((event for event in exchanges if has_averaged(event) and partner in (None, event["partner"])), None)

    with contextlib.suppress(AssertionError):
        eventually_blocking(lambda: find() or not peer.is_alive, poll_s=0.2)
    return find()


# ---- the cases


def all_behind_routers(machines: Machines) -> Joining:
    """The organiser and two friends are behind home routers. The second friend must also average with the first."""
    machines.add(organiser="home", first="home", friend="home")
    link = machines.train().link
    first = machines.join("first", link)
    if not first.joined:
        return first
    second = machines.join("friend", link)
    have_met = next_average(second.friend, since=0, partner=first.friend.peer_id) is not None
    return replace(second, joined=have_met)


def two_routers(machines: Machines) -> Joining:
    """The organiser is behind two routers in a row."""
    machines.add(organiser="double", friend="home")
    return machines.join("friend", machines.train().link)


def relays_die(machines: Machines) -> Joining:
    """All public relays are replaced after the organiser has its reservations."""
    machines.add(organiser="home", friend="home")
    organiser = machines.train()
    organiser.read_until(THROUGH_A_HOLE)
    machines.public.replace_relays()
    return machines.join("friend", organiser.link)


def entry_nodes_dead(machines: Machines) -> Joining:
    """The entry node dies after the link was printed. The friend has never been in the public network."""
    machines.add(organiser="home", friend="home")
    link = machines.train().link
    machines.public.nodes[0].kill()
    return machines.join("friend", link)


def routers_reset(machines: Machines) -> Joining:
    """Both routers answer an early SYN with a reset. A round trip takes 10 ms."""
    machines.add(organiser="home", friend="home")
    machines.internet.add_latency(0.005)
    for name in ("organiser", "friend"):
        machines.internet.send_resets(machines.host(name))
    return machines.join("friend", machines.train().link)


def address_changes(machines: Machines) -> Joining:
    """The organiser's router gets a new address. An earlier friend must average again, and then a new one joins."""
    machines.add(organiser="home", first="home", friend="home")
    link = machines.train().link
    first = machines.join("first", link)
    if not first.joined:
        return first
    machines.internet.change_address(machines.host("organiser"))
    changed_s = time.time()
    # The next exchange may have been complete before the change, so the one after it counts.
    first.friend.wait_for("exchange", since=first.friend.mark())
    again = next_average(first.friend, since=first.friend.mark())
    if again is None:
        return replace(first, joined=False)
    first.friend.kill()  # so the new friend can only join through the organiser
    return replace(machines.join("friend", link), recovery_s=again["t"] - changed_s)


def public_member(machines: Machines) -> Joining:
    """The routers of organiser and friend choose random ports. A member with an open port has joined with the same link."""
    machines.add(organiser="strict", member="ipv4", friend="strict")
    organiser = machines.train()
    member = machines.join("member", organiser.link)
    if not member.joined:
        return member
    organiser.read_until(THROUGH_A_RELAY)
    return machines.join("friend", organiser.link)


def rented_relay(machines: Machines) -> Joining:
    """The routers of organiser and friend choose random ports, and a server runs `llm-node relay`."""
    machines.add(organiser="strict", server="ipv4", friend="strict")
    identity = Identity.load_or_create(Home.at(machines.folder / "organiser").identity)
    relay = machines.run("server", "relay", f"--organiser={identity.peer_id}", program=_without_preloaded_torch)
    address = relay.read_until(r"--relay (\S+)")
    return machines.join("friend", machines.train(f"--relay={address}").link)


def _without_preloaded_torch() -> None:
    os.execv(sys.executable, command_line(*sys.argv[1:]))


def no_way(machines: Machines) -> Joining:
    """The organiser's router chooses random ports, and the run has no relay. So `join` fails."""
    machines.add(organiser="strict", friend="home")
    return machines.join("friend", machines.train().link)


CASES = (
    all_behind_routers,
    two_routers,
    relays_die,
    entry_nodes_dead,
    routers_reset,
    address_changes,
    public_member,
    rented_relay,
    no_way,
)
