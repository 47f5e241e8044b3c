"""Our patches of hivemind."""

import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from protocol.libp2p.hivemind import (
    limit_blacklist,
)


@pytest.mark.slow
def test_importing_the_transport_prints_no_warning_and_changes_no_log_level() -> None:
    code = "import logging, protocol.libp2p.transport; assert logging.getLevelName(30) == 'WARNING', logging.getLevelName(30)"
    command = [sys.executable, "-W", "error", "-c", code]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_the_list_of_silent_peers_is_bounded() -> None:
    from hivemind.dht.node import Blacklist  # only after our patches

    node = Mock(blacklist=Blacklist(base_time=5.0, backoff_rate=2.0))
    for peer, size in [("a", 1), ("b", 0)]:
        node.blacklist.register_failure(peer)
        limit_blacklist(node, max_peers=1)
        assert len(node.blacklist.ban_counter) == size
