"""Losses of different peers on different data."""

import math

import numpy as np

from node.storage.local_heldout import LocalHeldout
from protocol.run.local_losses import pooled_losses, works_on_local_data
from protocol.run.records import MAX_LOCAL_LOSSES, MAX_LOSS, FullModelRecord, LocalLosses, pack_record
from protocol.wire.transport import MAX_VALUE_BYTES
from tests.protocol.samples import identity, largest_record, of_trainer, record, ticket


def report(num_tokens: int, **losses: float) -> FullModelRecord:
    return of_trainer(record(identity(1), local_losses=LocalLosses(num_tokens=num_tokens, losses=losses)))


def test_only_snapshots_that_all_peers_have_measured_are_compared() -> None:
    with_noise = of_trainer(record(identity(2)))
    records = [report(100, first=0.1, second=1.0, last=2.0), report(300, second=5.0, last=4.0), with_noise]
    assert pooled_losses(records).losses == {"second": 4.0, "last": 3.5}


def test_a_public_peer_has_no_say() -> None:
    certificate = ticket(kind="public").certify(identity(1).peer_id)
    public = report(1000, last=0.0).model_copy(update={"certificate": certificate})
    assert pooled_losses([report(1, first=3.0, last=2.0), public]).losses == {"first": 3.0, "last": 2.0}
    assert not works_on_local_data("last", [public], guessing_loss=10.0)


def test_weights_that_one_peer_finds_damaged_are_left_to_the_public_text() -> None:
    assert works_on_local_data("last", [report(1, first=1.0, last=2.0)], guessing_loss=10.0)
    assert not works_on_local_data("last", [report(1, last=2.0), report(1, first=1.0, last=8.0)], guessing_loss=10.0)


def test_the_lowest_and_the_newest_losses_of_a_long_run_fit_into_a_record() -> None:
    heldout = LocalHeldout("", np.arange(5), 16)
    for number in range(100):
        heldout.add_loss(f"{number:08}", number + 0.1)
    losses = heldout.add_loss("f" * 64, math.nan)
    assert (len(losses.losses), losses.of("0" * 64), losses.of("f" * 64)) == (MAX_LOCAL_LOSSES, 0.1, MAX_LOSS)
    largest = largest_record(identity(1)).model_copy(update={"local_losses": losses, "commitment": None})
    assert len(pack_record(largest, identity(1))) <= MAX_VALUE_BYTES


def test_a_reported_loss_has_few_digits() -> None:
    assert LocalHeldout("", np.arange(5), 16).add_loss("last", math.pi).of("last") == 3.142
