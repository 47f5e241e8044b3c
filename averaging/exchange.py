"""One exchange of weights between two peers, as a state machine without input and output.

    proposer                                   other peer
    Propose  ───────────────────────────────►            attempt of the proposer, expected attempt of the other peer
             ◄───────────────────────────────  Answer    accepted, or a reason
    Offer    ◄──────────────────────────────►  Offer     signed description of the payload, with its ledger
    payload  ◄──────────────────────────────►  payload   raw bytes, length known from the manifest
    Ack      ◄──────────────────────────────►  Ack       signed confirmation that the payload matches the Offer

Neither side may average before both have received the other's weights, because a one-sided average would change the
mean of all peers. So each side confirms the partner's payload in an Ack, and commits the exchange only when the
partner's Ack arrives. After an earlier failure, it discards the payload. No protocol can guarantee that the last Ack
arrives. If it is lost, one side averages and the other does not, but no side uses a part of a payload.

averaging/matchmaking/search.py and averaging/transfer.py send and receive the bytes. Each message is one method call here and one
row of TRANSITIONS. A received message without a row raises ProtocolError and ends the exchange. A local call without a
row is a bug and raises AssertionError.
"""

import hashlib
import os
from dataclasses import dataclass
from enum import Enum
from typing import Annotated, Literal

from blake3 import blake3
from pydantic import Field

from protocol.errors import ProtocolError
from protocol.identity import Identity, PeerId, RunId, verify
from protocol.run.records import LedgerState
from protocol.wire.messages import Count, Hash, Message, PeerIdText, pack

PROTOCOL = "/llm-node/exchange/4"
MIXED_PROTOCOL = "/llm-node/mixed-exchange/1"
"""The protocol of an exchange in which only one side uses the other's update (averaging/averager.py)."""
NONCE_BYTES = 16
_OFFER_DOMAIN = "exchange-offer"
_ACK_DOMAIN = "exchange-ack"
_SIGNED_FIELDS = {
    *("kind", "run", "attempt", "sender", "receiver"),
    *("sender_nonce", "receiver_nonce", "tokens", "ledger", "num_bytes", "digest"),
}
"""The fields that the signature of an Offer covers. Changing them, or those of `LedgerState`, needs a new WIRE_FORMAT
(protocol/version.py)."""

Nonce = Annotated[bytes, Field(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
Digest = Annotated[bytes, Field(min_length=32, max_length=32)]
Signature = Annotated[bytes, Field(min_length=64, max_length=64)]

Distance = Annotated[float, Field(ge=0.0, le=1e30)]
"""The distance to a partner's weights for which a peer has encoded its payload (see `Update`)."""

RejectReason = Literal["matched", "busy", "other-attempt", "passed", "too-far", "unknown", "wrong-run"]
"""Why a peer rejects a proposal:
matched: the peer has a partner for this attempt. busy: its search is over, or it holds too many proposals. other-attempt: it
is in another attempt than expected, and the proposer may propose again. passed: it has finished the proposer's attempt.
too-far: the two attempts differ too much, or are for different slices. unknown: the proposer is not one of its
candidates. wrong-run: it trains another run."""


# ---- messages


class Propose(Message):
    """Asks a peer to be the partner of this attempt. The proposer may close the stream while it waits for the Answer.

    In each attempt, a peer can exchange weights with one partner. With one partner per round, attempts are rounds.
    """

    kind: Literal["propose"] = "propose"
    run: Hash
    attempt: Count
    """The proposer's attempt."""
    expected_attempt: Count
    """The attempt in which the proposer expects the other peer to be (see averaging/matchmaking/pairing.py)."""
    speed_gap: Count
    """How much the speeds of the two peers differ, as far as the proposer knows (see `pairing.speed_gap`)."""
    distance: Distance = 0.0
    nonce: Nonce


class Answer(Message):
    """Accepts or rejects a proposal."""

    kind: Literal["answer"] = "answer"
    accepted: bool
    reason: RejectReason | None
    """None exactly if accepted."""
    attempt: Count
    """The earliest attempt in which the answering peer can accept a proposal."""
    distance: Distance = 0.0
    nonce: Nonce


class Offer(Message):
    """Describes the payload that its sender is about to send, with a signature.

    The nonces make an old Offer useless in a new exchange. Two Offers of one peer for one attempt with different digests
    prove that it sent different weights to different partners.
    """

    kind: Literal["offer"] = "offer"
    run: Hash
    attempt: Count
    sender: PeerIdText
    receiver: PeerIdText
    sender_nonce: Nonce
    receiver_nonce: Nonce
    tokens: Count
    ledger: LedgerState | None = None
    """The sender's ledger when it packed the payload. A public peer sends none."""
    num_bytes: Count
    digest: Digest
    """BLAKE3 of the payload."""
    signature: Signature

    def statement(self) -> bytes:
        """The bytes that are signed: the fields above but the signature, in their order."""
        return pack(self.model_dump(include=_SIGNED_FIELDS))

    def statement_hash(self) -> bytes:
        """SHA-256 of the statement. The partner signs it in its Ack."""
        return hashlib.sha256(self.statement()).digest()


class Ack(Message):
    """Confirms that the signer has received and checked the payload of the Offer with this hash."""

    kind: Literal["ack"] = "ack"
    offer_hash: Digest
    signature: Signature


def payload_hash(data: bytes | memoryview = b"") -> blake3:
    """A hash object for payloads that has already read `data`. BLAKE3 takes a fifth of the time of SHA-256."""
    return blake3(data)


# ---- states


class State(Enum):
    """The state of one side of the exchange."""

    NEW = "new"
    PROPOSED = "proposed"  # our Propose is sent
    HELD = "held"  # the partner's Propose has arrived, and our Answer is not sent yet
    ACCEPTED = "accepted"
    OFFERED = "offered"  # our Offer is sent
    TRANSFER = "transfer"  # the partner's Offer has arrived too, and is valid
    VERIFIED = "verified"  # the partner's payload has arrived, and matches its Offer
    ACKED = "acked"  # our Ack is sent; from now on, the partner may use our payload
    COMMITTED = "committed"  # the partner's Ack has arrived: both sides have both payloads, and we may use its payload
    REJECTED = "rejected"
    LOST = "lost"  # the stream broke, the deadline passed, or the partner violated the protocol


class Event(Enum):
    """The events that change the state."""

    SEND_PROPOSE = "send propose"
    RECEIVE_PROPOSE = "receive propose"
    SEND_ACCEPT = "send accept"
    RECEIVE_ACCEPT = "receive accept"
    SEND_REJECT = "send reject"
    RECEIVE_REJECT = "receive reject"
    SEND_OFFER = "send offer"
    RECEIVE_OFFER = "receive offer"
    RECEIVE_PAYLOAD = "receive payload"
    SEND_ACK = "send ack"
    RECEIVE_ACK = "receive ack"
    LOSE = "lose"


TERMINAL = frozenset({State.COMMITTED, State.REJECTED, State.LOST})

TRANSITIONS: dict[tuple[State, Event], State] = {
    (State.NEW, Event.SEND_PROPOSE): State.PROPOSED,
    (State.NEW, Event.RECEIVE_PROPOSE): State.HELD,
    (State.PROPOSED, Event.RECEIVE_ACCEPT): State.ACCEPTED,
    (State.PROPOSED, Event.RECEIVE_REJECT): State.REJECTED,
    (State.HELD, Event.SEND_ACCEPT): State.ACCEPTED,
    (State.HELD, Event.SEND_REJECT): State.REJECTED,
    (State.ACCEPTED, Event.SEND_OFFER): State.OFFERED,
    (State.OFFERED, Event.RECEIVE_OFFER): State.TRANSFER,
    (State.TRANSFER, Event.RECEIVE_PAYLOAD): State.VERIFIED,
    (State.VERIFIED, Event.SEND_ACK): State.ACKED,
    (State.ACKED, Event.RECEIVE_ACK): State.COMMITTED,
    **{(state, Event.LOSE): State.LOST for state in State if state not in TERMINAL},
}
"""All allowed transitions: (state, event) → next state."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Terms:
    """Settings that both sides know from the run's manifest and from their invitations."""

    run: RunId
    attempts_per_round: int
    num_slices: int = 1
    protocol: str = PROTOCOL

    def round_of(self, attempt: int) -> int:
        """The round that an attempt belongs to."""
        return attempt // self.attempts_per_round

    def can_pair(self, attempt: int, other_attempt: int) -> bool:
        """Whether peers in these attempts send the same slice, and are at most a round apart."""
        is_same_slice = (self.round_of(attempt) - self.round_of(other_attempt)) % self.num_slices == 0
        return is_same_slice and abs(attempt - other_attempt) <= self.attempts_per_round


@dataclass(frozen=True, slots=True, kw_only=True)
class Contribution:
    """What our messages say about our update. `digest` is the BLAKE3 of the payload. The partner's must have as many bytes."""

    attempt: int
    tokens: int
    num_bytes: int
    digest: bytes
    distance: float = 0.0
    ledger: LedgerState | None = None


class Exchange:
    """One side of one exchange.

    Args:
        partner: the peer at the other end of the stream, authenticated by the transport.
    """

    def __init__(self, *, terms: Terms, identity: Identity, partner: PeerId) -> None:
        self.state = State.NEW
        self.partner = partner
        self.partner_attempt = 0
        """The partner's attempt; 0 until it is known."""
        self.partner_distance = 0.0
        self.terms = terms
        self._identity = identity
        self._nonce = os.urandom(NONCE_BYTES)
        self._partner_nonce = b""
        self._contribution: Contribution | None = None
        self._expected_attempt = 0
        self._our_offer: Offer | None = None
        self._their_offer: Offer | None = None

    # ---- becoming a pair

    def propose(self, contribution: Contribution, expected_attempt: int, *, speed_gap: int = 0) -> Propose:
        """Start as the proposer. `expected_attempt` and `speed_gap` go into `Propose`."""
        self._step(Event.SEND_PROPOSE)
        self._contribution = contribution
        self._expected_attempt = expected_attempt
        return Propose(
            run=self.terms.run,
            attempt=contribution.attempt,
            expected_attempt=expected_attempt,
            speed_gap=speed_gap,
            distance=contribution.distance,
            nonce=self._nonce,
        )

    def receive_propose(self, message: Propose) -> None:
        """Process the partner's proposal. The answer may follow later.

        A proposal for another run is not a violation, because an outdated address may have caused it. The caller must
        reject it.
        """
        self._allow(Event.RECEIVE_PROPOSE)
        self._partner_nonce = message.nonce
        self.partner_attempt = message.attempt
        self.partner_distance = message.distance
        self._step(Event.RECEIVE_PROPOSE)

    def accept(self, contribution: Contribution) -> Answer:
        """Accept the proposal."""
        assert self.terms.can_pair(contribution.attempt, self.partner_attempt)
        self._step(Event.SEND_ACCEPT)
        self._contribution = contribution
        return Answer(
            accepted=True, reason=None, attempt=contribution.attempt, distance=contribution.distance, nonce=self._nonce
        )

    def reject(self, reason: RejectReason, attempt: int) -> Answer:
        """Reject the proposal. `attempt` is the earliest attempt in which we can accept a proposal."""
        self._step(Event.SEND_REJECT)
        return Answer(accepted=False, reason=reason, attempt=attempt, nonce=self._nonce)

    def receive_answer(self, message: Answer) -> bool:
        """Process the answer to our proposal.

        Returns:
            Whether the partner accepted.

        Raises:
            ProtocolError: the answer is out of order or contradictory, or accepts for another attempt than proposed.
        """
        event = Event.RECEIVE_ACCEPT if message.accepted else Event.RECEIVE_REJECT
        self._allow(event)
        self._require(message.accepted == (message.reason is None), "only a rejection must have a reason")
        if message.accepted:
            self._require(message.attempt == self._expected_attempt, "acceptance for another attempt than proposed")
            self._partner_nonce = message.nonce
            self.partner_attempt = message.attempt
            self.partner_distance = message.distance
        self._step(event)
        return message.accepted

    # ---- Offer, payload, Ack

    def offer(self, digest: bytes | None = None) -> Offer:
        """Describe and sign the payload that we send next. `digest` replaces the contribution's."""
        self._step(Event.SEND_OFFER)
        assert self._contribution is not None
        unsigned = Offer(
            run=self.terms.run,
            attempt=self._contribution.attempt,
            sender=self._identity.peer_id,
            receiver=self.partner,
            sender_nonce=self._nonce,
            receiver_nonce=self._partner_nonce,
            tokens=self._contribution.tokens,
            ledger=self._contribution.ledger,
            num_bytes=self._contribution.num_bytes,
            digest=digest or self._contribution.digest,
            signature=bytes(64),
        )
        signature = self._identity.sign(_OFFER_DOMAIN, unsigned.statement())
        self._our_offer = unsigned.model_copy(update={"signature": signature})
        return self._our_offer

    def receive_offer(self, message: Offer) -> None:
        """Check the partner's Offer. Only then may its payload be read.

        Raises:
            ProtocolError: the Offer is out of order, replayed, badly signed, or for another peer, run, attempt or length.
        """
        self._allow(Event.RECEIVE_OFFER)
        assert self._contribution is not None
        self._require(message.run == self.terms.run, "offer of another run")
        self._require(message.sender == self.partner, "offer in another peer's name")
        self._require(message.receiver == self._identity.peer_id, "offer for another peer")
        self._require(message.sender_nonce == self._partner_nonce, "offer from another exchange")
        self._require(message.receiver_nonce == self._nonce, "replayed offer")
        self._require(message.attempt == self.partner_attempt, "offer of another attempt than agreed")
        self._require(
            self.terms.can_pair(message.attempt, self._contribution.attempt), "offer outside the window of attempts"
        )
        self._require(message.num_bytes == self._contribution.num_bytes, "offer of a wrong length")
        signed = verify(self.partner, _OFFER_DOMAIN, message.statement(), message.signature)
        self._require(signed, "offer with a bad signature")
        self._their_offer = message
        self._step(Event.RECEIVE_OFFER)

    def receive_payload(self, digest: bytes) -> None:
        """Check the partner's payload by its digest.

        Raises:
            ProtocolError: the payload is out of order, or does not match the partner's Offer.
        """
        self._allow(Event.RECEIVE_PAYLOAD)
        assert self._their_offer is not None
        self._require(digest == self._their_offer.digest, "payload does not match its offer")
        self._step(Event.RECEIVE_PAYLOAD)

    def ack(self) -> Ack:
        """Confirm the partner's payload. From now on, the partner may use our payload, so we must wait for its Ack."""
        self._step(Event.SEND_ACK)
        assert self._their_offer is not None
        offer_hash = self._their_offer.statement_hash()
        return Ack(offer_hash=offer_hash, signature=self._identity.sign(_ACK_DOMAIN, offer_hash))

    def receive_ack(self, message: Ack) -> None:
        """Process the partner's Ack, which commits the exchange.

        Raises:
            ProtocolError: the Ack is out of order, for another payload, or badly signed.
        """
        self._allow(Event.RECEIVE_ACK)
        assert self._our_offer is not None
        signed = verify(self.partner, _ACK_DOMAIN, message.offer_hash, message.signature)
        self._require(message.offer_hash == self._our_offer.statement_hash(), "ack of another offer")
        self._require(signed, "ack with a bad signature")
        self._step(Event.RECEIVE_ACK)

    # ---- endings

    def lose(self) -> None:
        """The exchange failed. Does nothing if it has already ended."""
        if self.state not in TERMINAL:
            self._step(Event.LOSE)

    @property
    def partner_offer(self) -> Offer:
        """The partner's Offer. Its tokens and its ledger are signed, but may be false."""
        assert self._their_offer is not None
        return self._their_offer

    def _step(self, event: Event) -> None:
        assert (self.state, event) in TRANSITIONS, f"local bug: {event.value} in state {self.state.value}"
        self.state = TRANSITIONS[self.state, event]

    def _allow(self, event: Event) -> None:
        self._require((self.state, event) in TRANSITIONS, f"unexpected: {event.value} in state {self.state.value}")

    def _require(self, is_met: bool, violation: str) -> None:
        if not is_met:
            self.lose()
            raise ProtocolError(violation, peer=self.partner)
