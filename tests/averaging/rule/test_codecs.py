"""What every codec must do. test_slice.py has the details of the 4-bit one."""

import math

import pytest
import torch

from averaging.config import RoundingConfig
from averaging.rule.codecs import CODECS, WeightCodec
from kernels.lattice_ops import PayloadPair
from protocol.run.sync_methods import CODEC_FORMATS
from tests.averaging.replicas import NUMEL, new_replica, noise, packed, train_all


@pytest.mark.parametrize("name", CODEC_FORMATS)
def test_a_payload_has_the_announced_size(name: str) -> None:
    codec = CODECS[name](1024, config=RoundingConfig())
    assert codec.encode(torch.ones(1024)).nbytes == codec.payload_bytes == 1024 * CODEC_FORMATS[name].bytes_per_weight


def test_the_fast_operations_in_4_bits_equal_those_that_follow_from_decoding() -> None:
    codec = CODECS["4bit"](NUMEL, config=RoundingConfig())
    base = noise(0, 0.02)
    payloads = PayloadPair(*(codec.encode(weights, distance=2e-3) for weights in (base, base + noise(1, 1e-3))))
    payloads.theirs[:2] = 0  # the first block is unreadable
    torch.testing.assert_close(codec.measure(base, payloads), WeightCodec.measure(codec, base, payloads))
    fast, plain = base.clone(), base.clone()
    codec.average(fast, fast, [(payloads, 0.5)])
    WeightCodec.average(codec, plain, plain, [(payloads, 0.5)])
    assert torch.equal(fast, plain)


@pytest.mark.parametrize("bad", [math.nan, math.inf, -3e38])
@pytest.mark.parametrize(("num_bad", "kind"), [(1, "averaged"), (NUMEL, "refused")])
def test_exact_weights_that_are_not_finite_are_ignored(bad: float, num_bad: int, kind: str) -> None:
    own, other = replicas = [new_replica(codec="fp32") for _ in range(2)]
    train_all(replicas, 0)
    update = packed(other, 1)
    torch.frombuffer(update.payload, dtype=torch.float32)[:num_bad] = bad
    before = own.theta.clone()
    packed(own, 0)
    assert own.average([update]).kind == kind
    assert torch.equal(own.theta[:256], before[:256])
    assert own.theta.isfinite().all()


@pytest.mark.parametrize("codec", CODECS)
def test_a_lone_peer_encodes_nothing_until_a_partner_needs_the_same_payload(codec: str) -> None:
    usual, alone = new_replica(codec=codec), new_replica(codec=codec)
    for round in range(3):
        train_all([usual], round)
        train_all([alone], round)
        expected, update = usual.pack(round=round, tokens=1), alone.pack(round=round, tokens=1, is_alone=True)
        assert torch.equal(alone.base, usual.base)
        assert not any(update.payload)
        assert update.fill_payload is not None
        update.fill_payload()
        assert (bytes(update.payload), update.distance) == (bytes(expected.payload), expected.distance)
        usual.apply(expected, [])
        alone.apply(update, [])
