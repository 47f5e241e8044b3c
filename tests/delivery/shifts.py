"""Two peers take turns and never train together, once with Ctrl-C and once with `--hours`.

The first peer returns for a third shift, so it has an older checkpoint of its own. No ledger is read. Each peer writes
down a hash of its weights before and after each step. A change of shift has lost the steps that were taken after the
weights from which the next peer starts.
"""

import asyncio
import functools
import hashlib
import random
import signal
from datetime import datetime, timedelta
from itertools import groupby, pairwise
from pathlib import Path
from typing import Any
from unittest import mock

from llm_node.cli.main import main
from model.training.trainer import FullModelTrainer
from node.learners.full_model_learner import FullModelLearner
from tests.delivery.commands import NETWORK, Commands

SHIFTS = "first", "friend", "first"
SHIFT_STEPS = 20
_PAUSE_S = 1.0
_TINY = "model.num_layers=2", "model.hidden_size=64", "model.intermediate_size=128", "inner.step_sequences=2"
_STEPS_FILE = "steps.txt"


class ShiftsRun(Commands):
    """A run of one day, with the default rounds and snapshots."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        (folder / _STEPS_FILE).touch()

    def publish(self) -> None:
        options = [f"--data={_write_sentences(self.folder / 'corpus.txt')}", *(f"--set={setting}" for setting in _TINY)]
        self.start("init", ["init", "--model=1m", "--days=1", *options, "--home=organiser"])
        self.finish("init")
        self.start(
            "bootstrap",
            ["bootstrap", "run.toml", "--share-secrets", "--home=organiser", *NETWORK, "--no-public-relays"],
        )

    def with_ctrl_c(self) -> None:
        for number, peer in enumerate(SHIFTS):
            self._start_noting(peer)
            self._wait_for_shift(number, num_steps=SHIFT_STEPS)
            self._processes[peer].send_signal(signal.SIGINT)
            self.finish(peer)

    def with_hours(self) -> None:
        """The friend has one minute, and the first peer all the others."""
        begin, end = (f"{datetime.now() + timedelta(seconds=seconds):%H:%M}" for seconds in (100, 160))
        self._start_noting("first", f"--hours={end}-{begin}")
        self._start_noting("friend", f"--hours={begin}-{end}")
        for number in range(len(SHIFTS)):
            self._wait_for_shift(number, num_steps=1)

    def shifts(self) -> list[list[list[str]]]:
        """For each step of each shift: the peer, and the hashes before and after."""
        steps = map(str.split, (self.folder / _STEPS_FILE).read_text().split("\n")[:-1])
        return [list(shift) for _, shift in groupby(steps, key=lambda step: step[0])]

    def lost_steps(self) -> list[int]:
        """For each change of shift. If the next peer starts from unknown weights, the whole shift counts as lost."""
        return [
            next((age for age, step in enumerate(reversed(earlier)) if step[2] == later[0][1]), len(earlier))
            for earlier, later in pairwise(self.shifts())
        ]

    def _start_noting(self, peer: str, *options: str) -> None:
        self.start(
            peer,
            [*self.join_arguments(peer, host="bootstrap"), "--no-public-relays", *options],
            functools.partial(_note_steps, peer),
        )

    def _wait_for_shift(self, number: int, *, num_steps: int) -> None:
        self.wait(lambda: sum(map(len, self.shifts()[number:])) >= num_steps, SHIFTS[number])


def _write_sentences(path: Path) -> Path:
    """More text than the shifts read. Overfitted weights would fail the bootstrap node's check."""
    draw = random.Random(0)
    words = ["".join(draw.choices("abcdefghijklmnop", k=5)) for _ in range(50)]
    path.write_text("".join(" ".join(draw.choices(words, k=10)) + ".\n" for _ in range(30_000)))
    return path


def _note_steps(peer: str) -> None:
    """Run `llm-node`. It pauses before each step, to save CPU time."""
    trainer_step = FullModelTrainer.step
    learner_step = FullModelLearner.step

    def noted_step(trainer: FullModelTrainer, *args: Any, **kwargs: Any) -> Any:
        before = _hash(trainer)
        stats = yield from trainer_step(trainer, *args, **kwargs)
        with Path(_STEPS_FILE).open("a") as file:
            print(peer, before, _hash(trainer), file=file)
        return stats

    async def slow_step(learner: FullModelLearner, lr_scale: float) -> Any:
        await asyncio.sleep(_PAUSE_S)
        return await learner_step(learner, lr_scale)

    mock.patch.object(FullModelTrainer, "step", noted_step).start()
    mock.patch.object(FullModelLearner, "step", slow_step).start()
    main()


def _hash(trainer: FullModelTrainer) -> str:
    return hashlib.sha256(trainer.backend.flat.theta.detach().float().numpy().tobytes()).hexdigest()
