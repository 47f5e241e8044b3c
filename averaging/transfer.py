"""The transfer of the weights between this peer and one partner, after the search has found it."""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Literal

from averaging.exchange import (
    Ack,
    payload_hash,
)
from averaging.matchmaking.search import Pairing
from averaging.rule.slice import RemoteUpdate
from protocol.errors import DeadlineError, LlmNodeError
from protocol.identity import PeerId
from protocol.wire.messages import CHUNK_BYTES, chunk_time_s, read_bulk_into, read_message, write_bulk, write_message
from protocol.wire.transport import log_violation

TransferOutcome = Literal["averaged", "alone", "timeout", "lost"]
"""How an exchange ended.
averaged: both peers have both updates. alone: no partner was free. timeout: the deadline passed, or the partner
stalled. lost: the stream broke, or the partner broke the protocol."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ExchangeResult:
    """The result of one exchange, of a proposal that timed out, or of a search that found no partner.

    Args:
        remote: the partner's update if averaged, else None.
        seconds: time since the search for this partner began.
        is_silent: see `ExchangeNote.is_silent`.
        has_transfer: whether the peers began to send their payloads.
    """

    outcome: TransferOutcome
    partner: PeerId | None
    remote: RemoteUpdate | None
    seconds: float
    is_silent: bool = False
    has_transfer: bool = False


class PayloadTransfer:
    """Exchanges the payloads with one partner, after both Offers have arrived.

    Args:
        buffer: receives the partner's payload.
        search_s: how long the search for this partner took.
        is_trusted: whether the partner has a trusted invitation.
    """

    def __init__(self, pairing: Pairing, buffer: memoryview, *, search_s: float, is_trusted: bool) -> None:
        self.pairing = pairing
        self.outcome: TransferOutcome = "timeout"
        self.has_payload = False
        """Whether both payloads have passed, so that at most the partner's Ack is missing."""
        self.started_s = self.ended_s = asyncio.get_running_loop().time()
        self._payload_s = math.inf
        """How long the payloads took."""
        self._buffer = buffer
        self._sent: memoryview | None = None
        self._search_s = search_s
        self._is_trusted = is_trusted

    async def run(
        self,
        payload: memoryview,
        *,
        round_s: float,
        may_send: asyncio.Event | None,
        max_pause_s: float,
        on_update: Callable[[RemoteUpdate], None],
    ) -> None:
        """Send our payload while receiving the partner's, then exchange Acks. Afterwards the stream is closed.

        The end of our payload may still be in the network's buffers when we send our Ack. So the partner's Ack may take as
        long as the payloads took, plus the time for one chunk or a round, whichever is shorter.

        Args:
            may_send, max_pause_s, on_update: see `PoolRound`.
        """
        loop = asyncio.get_running_loop()
        stream = self.pairing.stream
        exchange = self.pairing.exchange
        received = payload_hash()
        self._sent = payload
        try:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._send(payload, may_send))
                tasks.create_task(
                    read_bulk_into(stream, self._buffer, take_chunk=received.update, max_pause_s=max_pause_s)
                )
            exchange.receive_payload(received.digest())
            self.has_payload = True
            self._payload_s = loop.time() - self.started_s
            async with asyncio.timeout(loop.time() - self.started_s + min(chunk_time_s(payload.nbytes), round_s)):
                await write_message(stream, exchange.ack())
                exchange.receive_ack(await read_message(stream, Ack))
            stream.mark_unanswered()
            self.outcome = "averaged"  # before the clean-up, in which the deadline may pass
            on_update(self._remote())
        except* DeadlineError, TimeoutError:
            self.outcome = "timeout"
        except* LlmNodeError as group:
            self.outcome = "lost"
            for error in group.exceptions:
                log_violation(error, exchange.partner, exchange.terms.protocol)
        finally:
            self.ended_s = loop.time()
            await self.pairing.close()

    def result(self) -> ExchangeResult:
        """How the exchange ended. This is also valid if `run` was cancelled."""
        return ExchangeResult(
            outcome=self.outcome,
            partner=self.pairing.exchange.partner,
            remote=self._remote() if self.outcome == "averaged" else None,
            seconds=self._search_s + self.ended_s - self.started_s,
            # On a slow connection, the payloads take most of the time, and the deadline may pass just before the Ack.
            is_silent=self.outcome != "averaged" and self.ended_s - self.started_s > 4 * self._payload_s,
            has_transfer=True,
        )

    async def _send(self, payload: memoryview, may_send: asyncio.Event | None) -> None:
        if may_send is None:
            await write_bulk(self.pairing.stream, payload)
            return
        for start in range(0, payload.nbytes, CHUNK_BYTES):
            await may_send.wait()
            await write_bulk(self.pairing.stream, payload[start : start + CHUNK_BYTES])

    def _remote(self) -> RemoteUpdate:
        exchange = self.pairing.exchange
        return RemoteUpdate(
            peer=exchange.partner,
            round=exchange.terms.round_of(exchange.partner_attempt),
            tokens=exchange.partner_offer.tokens,
            ledger=exchange.partner_offer.ledger,
            payload=self._buffer,
            own_payload=self._sent,
            is_trusted=self._is_trusted,
        )
