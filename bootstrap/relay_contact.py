"""The organiser's side of a relay server (protocol/libp2p/relay_server.py)."""

import asyncio
import contextlib
import math

from bootstrap.status.reach import relay_command
from node.swarm.swarm_node import SwarmNode
from protocol.errors import LlmNodeError
from protocol.libp2p.addresses import split_address
from protocol.run.relay_users import send_revocations

RESERVATION_WAIT_S = 15.0
_POLL_S = 0.2
_REPEAT_S = 60.0
"""Unchanged revocations are sent again after this time, because the server may have lost them."""


class RelayContact:
    """Reports whether the run's relay server works for the bootstrap node, and tells it the revocations."""

    def __init__(self, node: SwarmNode) -> None:
        self._node = node
        self._is_reported_down = False
        self._has_warned_of_public = False
        self._sent: list[str] = []
        self._sent_at_s = -math.inf

    async def start(self) -> None:
        """If the run has a relay server, wait for the reservation there, so that the first invitation link can name it."""
        if not self._node.facts.control.relay:
            return
        await self._node.beat()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(RESERVATION_WAIT_S):
                while not await self._has_reservation():  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_S)
        await self._poll()
        self._node.on_heartbeat(self._poll)

    async def _has_reservation(self) -> bool:
        _, server = split_address(self._node.facts.control.relay[0])
        return any(f"/p2p/{server}/p2p-circuit/" in address for address in await self._node.transport.addresses())

    async def _poll(self) -> None:
        if not (addresses := self._node.facts.control.relay):  # a newer control record has come from the peers
            return
        is_up = await self._has_reservation()
        if is_up and self._is_reported_down:
            self._node.events.info("relay_up", "The relay works now; `llm-node invite` prints a link that uses it")
        elif not is_up and not self._is_reported_down:
            self._node.events.warn(
                "relay_down",
                f"The relay at {addresses[0]} does not answer, or refuses this node. Check that its port is open, and "
                f"that it was started with: {relay_command(self._node.transport.peer_id)}",
                until=["relay_up"],
            )
        self._is_reported_down = not is_up
        if is_up:
            with contextlib.suppress(LlmNodeError, TimeoutError):  # tried again after the next heartbeat
                await self._send_revocations()

    async def _send_revocations(self) -> None:
        node, control = self._node, self._node.facts.control
        now_s = asyncio.get_running_loop().time()
        if control.revoked == self._sent and now_s < self._sent_at_s + _REPEAT_S:
            return
        reply = await send_revocations(node.transport, split_address(control.relay[0])[1], control.revoked)
        self._sent = control.revoked
        self._sent_at_s = now_s
        needs_public = control.admits_strangers or node.membership.has_public_peers
        if needs_public and not (reply.admits_public or self._has_warned_of_public):
            self._has_warned_of_public = True
            node.events.warn(
                "relay_refuses_public", "The relay refuses public invitations; to allow them, start it with --public"
            )
