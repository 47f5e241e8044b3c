"""`llm-node relay`: a relay on a small server, for runs in which no member has an open port.

The server is not a member of any run. It has no certificate, so the members serve it neither data nor weights, and the
connections that it relays are encrypted between their two ends. protocol/run/relay_users.py decides who may use it.
"""

from protocol.identity import Identity
from protocol.libp2p.address_lookup import ADDRESSES_PROTOCOL
from protocol.libp2p.process import DaemonConfig
from protocol.libp2p.transport import Libp2pTransport
from protocol.run.gate import Gate
from protocol.run.relay_users import REVOCATIONS_PROTOCOL, RelayUsers


def relay_server(identity: Identity, config: DaemonConfig, users: RelayUsers) -> Libp2pTransport:
    """A transport that only relays. It serves inside its `async with` block."""
    transport = Libp2pTransport(identity=identity, config=config, validator=None)
    refusing = Gate(transport)
    Gate(transport, users).present(identity, None)
    transport.daemon.call_guard.gate = refusing  # so that the server never becomes a part of a run's DHT
    transport.unhandle(ADDRESSES_PROTOCOL)  # its users may be in different runs
    transport.offer_relay(True)
    transport.handle(REVOCATIONS_PROTOCOL, users.serve_revocations)
    return transport
