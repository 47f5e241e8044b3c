"""Our patches of hivemind."""

import subprocess
import sys
from pathlib import Path
from unittest.mock import Mock

import msgpack
import pytest

from protocol.errors import ProtocolError
from protocol.libp2p.hivemind import (
    DictionaryDHTValue,
    bounded_loads,
    limit_blacklist,
)
from tests.protocol.samples import bomb


@pytest.mark.slow
def test_importing_the_transport_prints_no_warning_and_changes_no_log_level() -> None:
    code = "import logging, protocol.libp2p.transport; assert logging.getLevelName(30) == 'WARNING', logging.getLevelName(30)"
    command = [sys.executable, "-W", "error", "-c", code]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "", "")


def test_deeply_nested_messages_are_refused() -> None:
    table = msgpack.ExtType(0x50, msgpack.packb([8, 1.0, [["subkey", b"value", 1.0]]]))  # as the DHT sends its tables
    assert isinstance(bounded_loads(msgpack.packb(table)), DictionaryDHTValue)
    nested = msgpack.ExtType(0x50, msgpack.packb([8, 1.0, [["subkey", table, 1.0]]]))
    for data in (msgpack.packb(nested), bomb(1), bomb(300), bomb(5000), b"\x91" * 100_000, b"\xdd\x7f\xff\xff\xff"):
        with pytest.raises(ProtocolError, match=r"bad msgpack: ."):
            bounded_loads(data)


def test_a_long_message_is_not_decoded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("protocol.libp2p.hivemind._MAX_LOAD_BYTES", 10)
    with pytest.raises(ProtocolError, match="exceeds 10"):
        bounded_loads(msgpack.packb(bytes(10)))


def test_the_list_of_silent_peers_is_bounded() -> None:
    from hivemind.dht.node import Blacklist  # only after our patches

    node = Mock(blacklist=Blacklist(base_time=5.0, backoff_rate=2.0))
    for peer, size in [("a", 1), ("b", 0)]:
        node.blacklist.register_failure(peer)
        limit_blacklist(node, max_peers=1)
        assert len(node.blacklist.ban_counter) == size
