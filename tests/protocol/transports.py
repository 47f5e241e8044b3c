"""Transports of either kind: simulated or real."""

from contextlib import AsyncExitStack
from pathlib import Path

from protocol.identity import Identity
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from protocol.wire.transport import Transport, Validator


class Transports:
    """Creates transports of one kind. Each is connected to the first, except with `alone`."""

    def __init__(self, kind: str, folder: Path, stack: AsyncExitStack) -> None:
        self._kind, self._folder, self._stack = kind, folder, stack
        self._network = MemoryNetwork()
        self._transports: list[Transport] = []

    async def peer(self, *, validator: Validator | None = None, alone: bool = False) -> Transport:
        number = len(self._transports)
        initial_peers = [] if alone or not self._transports else await self._transports[0].addresses()
        transport: Transport
        if self._kind == "memory":
            peer = Identity.generate(bytes([number]) * 32).peer_id
            transport = MemoryTransport(self._network, peer, validator=validator)
        else:
            from tests.protocol.nodes import transport_in

            folder = self._folder / f"{number}"
            transport = transport_in(folder, validator=validator, initial_peers=initial_peers)
        await self._stack.enter_async_context(transport)
        self._transports.append(transport)
        return transport

    async def pair(self) -> tuple[Transport, Transport]:
        return await self.peer(), await self.peer()
