"""One exchange of weights between two peers with fixed keys, which can be recorded and played back."""

from collections.abc import Callable
from unittest import mock

import torch
from torch import Tensor

from averaging.exchange import (
    NONCE_BYTES,
    Contribution,
    Exchange,
    State,
    Terms,
    payload_hash,
)
from protocol.identity import RunId
from protocol.wire.messages import M, decode_message, encode_message
from tests.protocol.samples import RUN, identity

NUM_VALUES = 600
DISTANCE = 0.01


def weights_of(side: int) -> Tensor:
    """The weights of the proposer (0) or of its partner (1). They are about DISTANCE apart."""
    places = torch.arange(NUM_VALUES, dtype=torch.float64)
    return (places.sin() + side * DISTANCE * (7 * places).cos()).float()


def play(payloads: list[bytes], deliver: Callable[[str, bytes], bytes]) -> None:
    """Run both sides to their end.

    Args:
        deliver: gets the name and the bytes of each message, and returns the bytes that arrive.
    """

    def sent(name: str, message: M) -> M:
        return decode_message(deliver(name, encode_message(message)), type(message))

    sides = [_side(0), _side(1)]
    digests = [payload_hash(payload).digest() for payload in payloads]
    own = [
        Contribution(attempt=7, tokens=1000, num_bytes=len(payloads[0]), digest=each, distance=DISTANCE)
        for each in digests
    ]
    sides[1].receive_propose(sent("propose", sides[0].propose(own[0], 7)))
    assert sides[0].receive_answer(sent("answer", sides[1].accept(own[1])))
    offers = [sent(f"offer {number}", side.offer()) for number, side in enumerate(sides)]
    for side, offer, digest in zip(sides, offers[::-1], digests[::-1], strict=True):
        side.receive_offer(offer)
        side.receive_payload(digest)
    acks = [sent(f"ack {number}", side.ack()) for number, side in enumerate(sides)]
    for side, ack in zip(sides, acks[::-1], strict=True):
        side.receive_ack(ack)
        assert side.state is State.COMMITTED


def _side(number: int) -> Exchange:
    terms = Terms(run=RunId(RUN), attempts_per_round=3)
    with mock.patch("os.urandom", return_value=bytes([number]) * NONCE_BYTES):
        return Exchange(terms=terms, identity=identity(number), partner=identity(1 - number).peer_id)
