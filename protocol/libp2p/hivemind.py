"""The only module that imports hivemind. It contains every patch of hivemind and every use of its private members.

Other modules import hivemind's names from here. Before an upgrade of hivemind, check each of these changes:

- Start time: hivemind's own __init__.py would import scipy.optimize and all of its training code, which takes 1.4 s. So
  it is not run. The parts that are used are imported one by one. without_torch.py leaves out two more modules.
- Logging: importing hivemind writes to the log, warns about deprecated parts of torch and renames a log level for the
  whole process. This module suppresses or undoes all of that. Only hivemind's errors are logged.
- Locks: importing hivemind creates locks that we never use. On macOS and since Python 3.14, they would start a process
  that prints a warning when ours is killed. So they are made with the start method "fork", which needs none.
- A message from another peer can crash hivemind's msgpack loader. Only records would reach it, and dht_checks.py refuses
  those in hivemind's calls.
- Peer ids in multiaddresses are encoded in the form that p2pd accepts.
- The DHT reads our `unix_time` instead of the system clock, which may jump.
- `RestartableP2P` replaces `P2P`, which cannot continue after p2pd has died.
- `call_find` and `limit_blacklist` use the internals of a `DHTNode`.
"""

# ruff: noqa: F401  (other modules use these names)

import asyncio
import logging
import multiprocessing
import sys
import warnings
from collections.abc import Awaitable, Callable
from importlib.util import find_spec, module_from_spec
from pathlib import Path
from typing import Any
from uuid import UUID

from protocol.helpers.steady_clock import unix_time
from protocol.wire.dht import CALL_OVERHEAD_BYTES
from protocol.wire.transport import Traffic

if (_package := find_spec("hivemind")) is not None:
    sys.modules.setdefault("hivemind", module_from_spec(_package))  # without running its __init__.py

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    _usual_lock = multiprocessing.Lock
    multiprocessing.Lock = multiprocessing.get_context("fork").Lock
    from hivemind.dht.node import DHTNode
    from hivemind.dht.routing import DHTID
    from hivemind.p2p import P2P, PeerID
    from hivemind.p2p.p2p_daemon import P2PD_FILENAME
    from hivemind.p2p.p2p_daemon_bindings.control import ControlClient, DaemonConnector
    from hivemind.p2p.p2p_daemon_bindings.utils import P2PDaemonError, P2PHandlerError, read_pbmsg_safe, write_pbmsg
    from hivemind.proto import dht_pb2, p2pd_pb2
    from hivemind.utils.logging import use_hivemind_log_handler
    from hivemind.utils.multiaddr import Multiaddr
    from hivemind.utils.multiaddr.codecs import cid as peer_id_codec
    from hivemind.utils.multiaddr.exceptions import Error as MultiaddrError

    multiprocessing.Lock = _usual_lock

import hivemind.hivemind_cli as binaries  # after the block above, which has already imported hivemind without warnings

logging.addLevelName(logging.WARNING, "WARNING")
use_hivemind_log_handler("nowhere")
logging.getLogger("hivemind").setLevel(logging.ERROR)  # any peer can cause warnings, each with a long traceback
P2PD_PATH = Path(binaries.__path__[0]) / P2PD_FILENAME
"""The p2pd program that is installed with hivemind."""

CallHandler = Callable[..., Awaitable[Any]]
"""(request, context) → response. It serves one kind of DHT call."""

for _module in ("dht.node", "dht.protocol", "dht.routing", "utils.timed_storage"):
    vars(sys.modules[f"hivemind.{_module}"])["get_dht_time"] = unix_time

# hivemind would encode the peer ids in a multiaddress as CIDs. p2pd accepts only the plain multihash, and would refuse
# every address that leads through a relay.
peer_id_codec.PROTO_NAME_TO_CIDv1_CODEC.clear()


class _PendingCalls(dict[UUID, "asyncio.Future[Any]"]):
    """Calls that wait for p2pd's answer.

    When an answer arrives, hivemind checks that the call is `in` this dictionary and sets its result. If the caller has
    just been cancelled, this would raise an error and end hivemind's reader. So `in` is false for cancelled calls.
    """

    def __contains__(self, call_id: object) -> bool:
        future = self.get(call_id)  # type: ignore[call-overload]
        return future is not None and not future.done()


class RestartableP2P(P2P):  # type: ignore[misc]  # hivemind is untyped
    """hivemind's `P2P` for a p2pd that the caller starts, and starts again if it dies. hivemind's DHT needs a `P2P`.

    `P2P.create` would start a p2pd of its own, only once. `attach` and `detach` set the private fields that it would set.
    hivemind has no hook for checking calls, so the two private methods through which all DHT calls pass are overridden.

    Args:
        guard: wraps each handler of incoming calls.
        check_response: called with (response, peer) for each answer to our calls. It may raise an error.
        traffic: counts the bytes of all calls.
    """

    def __init__(
        self,
        *,
        guard: Callable[[CallHandler], CallHandler],
        check_response: Callable[[Any, PeerID], None],
        traffic: Traffic,
    ) -> None:
        super().__init__()
        self._guard = guard
        self._traffic = traffic
        self._check_response = check_response
        self._call_handlers: dict[str, tuple[CallHandler, Any]] = {}
        """Each handler with the type of its requests, by name. A new p2pd must be told about them again."""

    def __del__(self) -> None:
        """Disables hivemind's clean-up, which expects the fields of `P2P.create`. `detach` does it instead."""

    async def attach(self, control_address: Multiaddr, stream_address: Multiaddr, *, max_message_bytes: int) -> None:
        """Connect to a running p2pd, and register the handlers that earlier ones had."""
        control = await ControlClient.create(
            DaemonConnector(control_maddr=control_address),
            stream_address,
            persistent_conn_max_msg_size=max_message_bytes,
        )
        control._pending_calls = _PendingCalls()
        self._client = control
        for name, (handler, input_type) in self._call_handlers.items():
            await super()._add_protobuf_unary_handler(name, handler, input_type)
        self._alive = True

    async def detach(self) -> None:
        """Undo `attach`, if it was called. Pending calls fail immediately; in hivemind they would never end."""
        control, self._client = self._client, None
        self._alive = False
        if control is not None:
            for future in control._pending_calls.values():
                if not future.done():
                    future.set_exception(P2PDaemonError("p2pd ended"))
            tasks = [control._read_task, control._write_task, *control._handler_tasks.values()]
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    @property
    def disconnected(self) -> asyncio.Future[Any]:
        """Done when the connection of `attach` has ended. The end of its reader is hivemind's only sign of this."""
        reader: asyncio.Future[Any] = self._client._read_task
        return reader

    def forget_ended_calls(self) -> None:
        """Drop incoming calls that have ended; hivemind keeps cancelled calls until the process ends."""
        if self._client is not None:
            tasks = self._client._handler_tasks
            for call_id in [call_id for call_id, task in tasks.items() if task.done()]:
                del tasks[call_id]

    async def _add_protobuf_unary_handler(
        self, handle_name: str, handler: CallHandler, input_protobuf_type: Any, balanced: bool = False
    ) -> None:
        checked = self._guard(handler)

        async def guarded(request: Any, context: Any) -> Any:
            response = await checked(request, context)
            # Strangers may ask for the time. If that were counted, they could use up the owner's quota.
            if not isinstance(request, dht_pb2.PingRequest) or request.peer.node_id:
                self._count(sent=response, received=request)
            return response

        self._call_handlers[handle_name] = guarded, input_protobuf_type
        await super()._add_protobuf_unary_handler(handle_name, guarded, input_protobuf_type, balanced)

    async def _call_unary_protobuf_handler(
        self, peer_id: PeerID, handle_name: str, input: Any, output_protobuf_type: Any
    ) -> Any:
        if self._client is None:
            raise P2PDaemonError("p2pd is not running")
        response = await super()._call_unary_protobuf_handler(peer_id, handle_name, input, output_protobuf_type)
        self._count(sent=input, received=response)
        self._check_response(response, peer_id)
        return response

    def _count(self, *, sent: Any, received: Any) -> None:
        self._traffic.count_dht_call(
            sent_bytes=sent.ByteSize() + CALL_OVERHEAD_BYTES, received_bytes=received.ByteSize() + CALL_OVERHEAD_BYTES
        )


async def call_find(node: DHTNode, peer: PeerID, key: DHTID) -> dict[DHTID, PeerID] | None:
    """Ask `peer` for its neighbours nearest to `key`; None if it does not answer.

    Unlike the public `call_find` of hivemind's protocol, the private method skips peers that were silent recently.
    """
    answer = await node._call_find_with_blacklist(peer, [key])
    return None if answer is None else answer.get(key, (None, {}))[1]


def limit_blacklist(node: DHTNode, *, max_peers: int) -> None:
    """If more than `max_peers` have not answered, forget them all. hivemind remembers them until the process ends."""
    if len(node.blacklist.ban_counter) > max_peers:
        node.blacklist.clear()
