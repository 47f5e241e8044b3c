"""A small stand-in for the public IPFS network: unchanged kubo nodes on public hosts of a simulated internet.

They serve the DHT and relay with kubo's default limits (128 KiB and two minutes per connection), as public nodes do.
The first node is the entry to the network, and does not relay. So a relay can only be found by a lookup.
"""

import json
import os
import shutil
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Self

from tests.net import internet
from tests.net.internet import Internet
from tests.net.namespaces import run
from tests.waiting import eventually_blocking

PORT = 4001

_COUNTING_RULES = """
table ip traffic {
    counter others {}
    set nodes { type ipv4_addr; }
    chain in {
        type filter hook input priority 0;
        ip saddr 11.0.0.0/8 ip saddr != @nodes counter name others;
    }
    chain out {
        type filter hook output priority 0;
        ip daddr 11.0.0.0/8 ip daddr != @nodes counter name others;
    }
}
"""
"""The set holds the addresses of the public nodes."""


def obstacle() -> str | None:
    """Why this machine cannot simulate the public network, and the remedy; None if it can."""
    missing = None if shutil.which("ipfs") else "ipfs missing; install kubo (conda-forge has it)"
    return internet.obstacle() or missing


class PublicNode:
    """A kubo node on a new host."""

    def __init__(self, internet: Internet, folder: Path, *, is_relay: bool) -> None:
        self.host = internet.add_host(
            "ipv4"
        )  # kubo would take our IPv6 addresses for one provider, and keep only three
        self.ipv4 = internet.public_ipv4(self.host)
        self._inside = internet.inside(self.host)
        run(*self._inside, "nft", _COUNTING_RULES)
        self._variables = os.environ | {"IPFS_PATH": str(folder), "IPFS_TELEMETRY": "off"}
        self.ipfs("init", "--empty-repo", "--profile=test,autoconf-off")  # no bootstrap peers, mDNS or UPnP
        config = json.loads((folder / "config").read_text())
        config["Addresses"]["Swarm"] = [
            f"/ip4/0.0.0.0/{transport}"
            for transport in (f"tcp/{PORT}", f"udp/{PORT}/quic-v1", f"udp/{PORT}/quic-v1/webtransport")
        ]
        config["Routing"] = {"Type": "dhtserver"}
        config["Swarm"]["RelayService"] = {"Enabled": is_relay}
        config["Internal"] = {"Libp2pForceReachability": "public"}  # it relays only once it knows that
        (folder / "config").write_text(json.dumps(config))
        self.peer_id: str = config["Identity"]["PeerID"]
        self.address = f"/ip4/{self.ipv4}/tcp/{PORT}/p2p/{self.peer_id}"
        self._process = subprocess.Popen(
            [*self._inside, "ipfs", "daemon"], env=self._variables, stdout=subprocess.PIPE, text=True
        )

    def wait_until_ready(self) -> None:
        assert self._process.stdout is not None
        if not any("Daemon is ready" in line for line in self._process.stdout):
            raise RuntimeError("kubo did not start; its error is above")

    def ipfs(self, *arguments: str) -> str:
        """Run a command of kubo for this node, and return its output."""
        line = [*self._inside, "ipfs", *arguments]
        return subprocess.run(line, env=self._variables, check=True, stdout=subprocess.PIPE, text=True).stdout

    def knows(self, others: list[PublicNode]) -> bool:
        """Whether all of `others` are in its routing table."""
        table = self.ipfs("stats", "dht", "wan")
        return all(other.peer_id in table for other in others if other is not self)

    def ignore_traffic_with(self, others: list[PublicNode]) -> None:
        addresses = ", ".join(other.ipv4 for other in others)
        run(*self._inside, "nft", f"add element ip traffic nodes {{ {addresses} }}")

    def traffic_bytes(self) -> int:
        listed = json.loads(run(*self._inside, "nft", "--json", "list", "counters"))
        return sum(entry["counter"]["bytes"] for entry in listed["nftables"] if "counter" in entry)

    def kill(self) -> None:
        """Send SIGKILL and wait for the end. Does nothing if the node has ended."""
        with self._process:
            self._process.kill()


class PublicNetwork:
    """Nodes that know each other, on hosts that are added to `internet`. Leaving the `with` block kills them."""

    def __init__(self, internet: Internet, num_nodes: int = 4) -> None:
        self._internet, self._num_nodes = internet, num_nodes
        self.nodes: list[PublicNode] = []
        self._cleanup = ExitStack()

    def __enter__(self) -> Self:
        self._folder = Path(self._cleanup.enter_context(tempfile.TemporaryDirectory(prefix="kubo-")))
        try:
            self._start(self._num_nodes, running=[])
        except BaseException:
            self._cleanup.close()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        self._cleanup.close()

    @property
    def bootstrap_peers(self) -> str:
        """The value for LIBP2P_BOOTSTRAP_PEERS."""
        return self.nodes[0].address

    def replace_relays(self) -> None:
        """Start as many new relays as there are, and then kill the old ones."""
        old = self.nodes[1:]
        self._start(self._num_nodes - 1, running=self.nodes[:1])
        for node in old:
            node.kill()

    def traffic_bytes(self) -> int:
        """Bytes that the nodes' hosts have received and sent, with IP headers, except among themselves."""
        return sum(node.traffic_bytes() for node in self.nodes)

    def _start(self, num_nodes: int, *, running: list[PublicNode]) -> None:
        """Start nodes, and wait until they and those in `running` know each other."""
        for _ in range(num_nodes):
            self.nodes.append(
                PublicNode(self._internet, self._folder / str(len(self.nodes)), is_relay=bool(self.nodes))
            )
            self._cleanup.callback(self.nodes[-1].kill)
        for node in self.nodes:
            node.ignore_traffic_with(self.nodes)
        for node in self.nodes[-num_nodes:]:
            node.wait_until_ready()
            if running:
                node.ipfs("swarm", "connect", *(other.address for other in running))
            running = [*running, node]
        eventually_blocking(lambda: all(node.knows(running) for node in running), poll_s=0.2)
