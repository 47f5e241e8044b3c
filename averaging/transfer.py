"""The transfer of the weights between this peer and one partner, after the search has found it."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from typing import Literal

from averaging.exchange import (
    PROTOCOL,
    Ack,
    payload_hash,
)
from averaging.search import Pairing
from averaging.slice import RemoteUpdate
from protocol.errors import DeadlineError, LlmNodeError
from protocol.identity import PeerId
from protocol.transport import log_violation
from protocol.wire import read_bulk_into, read_message, write_bulk, write_message

Ending = Literal["averaged", "alone", "timeout", "lost"]
"""How an exchange ended.
averaged: both peers have both updates. alone: no partner was free. timeout: the deadline passed, or the partner
stalled. lost: the stream broke, or the partner broke the protocol."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeResult:
    """The result of one exchange, or of a search that found no partner.

    Args:
        remote: the partner's update if averaged, else None.
        seconds: time since the search for this partner began.
    """

    outcome: Ending
    partner: PeerId | None
    remote: RemoteUpdate | None
    seconds: float


class PayloadTransfer:
    """Exchanges the payloads with one partner, after both Offers have arrived.

    Args:
        buffer: receives the partner's payload.
        search_s: how long the search for this partner took.
    """

    def __init__(self, pairing: Pairing, buffer: memoryview, *, search_s: float) -> None:
        self.pairing = pairing
        self.ending: Ending = "timeout"
        self.started_s = self.ended_s = asyncio.get_running_loop().time()
        self._buffer = buffer
        self._search_s = search_s

    async def run(self, payload: memoryview) -> None:
        """Send our payload while receiving the partner's, then exchange Acks. Afterwards the stream is closed."""
        stream = self.pairing.stream
        exchange = self.pairing.exchange
        received = payload_hash()
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(write_bulk(stream, payload))
                tasks.create_task(read_bulk_into(stream, self._buffer, take_chunk=received.update))
            exchange.receive_payload(received.digest())
            await write_message(stream, exchange.ack())
            exchange.receive_ack(await read_message(stream, Ack))
            self.ending = "averaged"  # before the clean-up, in which the deadline may pass
        except* DeadlineError:
            self.ending = "timeout"
        except* LlmNodeError as group:
            self.ending = "lost"
            for error in group.exceptions:
                log_violation(error, exchange.partner, PROTOCOL)
        finally:
            self.ended_s = asyncio.get_running_loop().time()
            await self.pairing.close()

    def result(self, *, turns_per_round: int) -> ExchangeResult:
        """How the exchange ended. This is also valid if `run` was cancelled."""
        exchange = self.pairing.exchange
        remote = None
        if self.ending == "averaged":
            remote = RemoteUpdate(
                peer=exchange.partner,
                round=exchange.partner_turn // turns_per_round,
                tokens=exchange.partner_tokens,
                payload=self._buffer,
            )
        seconds = self._search_s + self.ended_s - self.started_s
        return ExchangeResult(outcome=self.ending, partner=exchange.partner, remote=remote, seconds=seconds)
