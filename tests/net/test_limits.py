"""A real peer follows the commands `pause`, `resume` and `limits`."""

import signal

import pytest

from tests.net.process import NodeProcess
from tests.net.swarm import RealSwarm, peer_in, status_until
from tests.protocol.nodes import free_port

pytestmark = pytest.mark.net


def tell(swarm: RealSwarm, node: NodeProcess, *arguments: str) -> int:
    """Run a command in the node's home, and return the mark from before it."""
    mark = node.mark()
    done = swarm.command(*arguments, f"--home={node.home}")
    assert done.returncode == 0, done.stderr
    return mark


@pytest.mark.slow
def test_one_process_pauses_resumes_goes_offline_for_its_quota_and_comes_back(swarm: RealSwarm) -> None:
    bootstrap = swarm.bootstrap()
    peer = swarm.join("limited", *swarm.through(bootstrap), f"--http=127.0.0.1:{free_port()}")
    peer.wait_for("exchange")

    peer.wait_for("paused", since=tell(swarm, peer, "pause"))
    status_until(bootstrap, lambda status: (peer_in(status, peer.peer_id) or {}).get("state") == "paused")
    peer.wait_for("step", since=tell(swarm, peer, "resume"))

    mark = tell(swarm, peer, "limits", "--monthly-gb=0.00001")
    assert peer.wait_for("paused", since=mark)["reason"] == "quota"
    assert not peer.children()
    mark = tell(swarm, peer, "limits", "--monthly-gb=1")
    assert peer.wait_for("resumed", since=mark)["tokens"] > 0
    peer.wait_for("step", since=mark)
    status_until(peer, lambda status: (peer_in(status, peer.peer_id) or {}).get("state") == "training")

    peer.wait_for("paused", since=tell(swarm, peer, "pause"))
    peer.process.send_signal(signal.SIGINT)
    assert peer.process.wait() == 0
    assert peer.errors == ""
