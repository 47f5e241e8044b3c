"""Training on several devices."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import signal
from pathlib import Path

import pytest
import torch

from protocol.errors import UserError
from tests.node.runs import tiny_run
from tests.node.training.trainers import batches_of, step, trainer_of


@pytest.mark.net
def test_two_devices_train_like_one_until_a_process_fails(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path, inner__step_sequences=5)
    one, two = trainer_of(signed.manifest, store), trainer_of(signed.manifest, store, devices=[torch.device("cpu")] * 2)
    (process,) = multiprocessing.active_children()
    assert process.pid is not None
    with contextlib.closing(two):
        for seed in range(3):
            own, same = (batches_of(signed.manifest, store, seed=seed) for _ in range(2))
            assert step(one, own).loss == pytest.approx(step(two, same).loss, abs=1e-5)
            os.kill(process.pid, signal.SIGINT)  # as Ctrl-C does, which must not end it before the peer
        torch.testing.assert_close(one.flat.theta, two.flat.theta, atol=1e-5, rtol=0)
        process.kill()
        process.join()
        with pytest.raises(UserError, match="choose a single device"):
            step(two, batches_of(signed.manifest, store))


def test_there_are_not_more_devices_than_sequences(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path, inner__step_sequences=1)
    trainer = trainer_of(signed.manifest, store, devices=[torch.device("cpu")] * 2)
    assert step(trainer, batches_of(signed.manifest, store)).loss > 0
