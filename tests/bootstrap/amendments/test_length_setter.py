"""A default length follows the swarm, so that its tokens are worth those of one peer."""

import asyncio
import math
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from averaging.scaling_law import AVERAGES_PER_SPEEDUP, length_factor
from bootstrap.amendments.length_change import Length, Reached, rewind_length, with_length
from bootstrap.amendments.length_setter import NUM_POLLS, LengthSetter
from node.rounds.schedule import amended_decay_fraction
from node.storage.layout import RunFile
from node.swarm.control_file import ControlFile
from protocol.run.amendments import MAX_LENGTH_CHANGES, DataChange, DataNote
from protocol.run.control import Control
from protocol.run.records import LedgerState, TrainerRecord
from protocol.run.run_facts import RunFacts
from tests.bootstrap.stories import story
from tests.node.peer.outcomes import NAMES, STEP_TOKENS, assert_one_model, steps_of, swarm_for
from tests.node.runs import Run
from tests.node.status.samples import judged, public, record
from tests.protocol.samples import ORGANISER, manifest, virtual

TOKENS = 1_000_000
LONE_AVERAGES = 80 * AVERAGES_PER_SPEEDUP
SPEED = TOKENS / LONE_AVERAGES / 60.0
CROWD = [record(number, tokens_per_s=SPEED) for number in range(1, 33)]
ALONE = CROWD[:1]
FACTOR = length_factor(32, num_averages=LONE_AVERAGES / 32)


class LengthScene:
    """A bootstrap node that sees the given trainers. Lengths are multiples of TOKENS."""

    def __init__(self, folder: Path, *, max_length: int = 16) -> None:
        self.run = manifest(ORGANISER, sync={"total_tokens": TOKENS, "max_tokens": max_length * TOKENS})
        self.facts = RunFacts(self.run)
        self.file = ControlFile(folder, self.run)
        self.node: Any = SimpleNamespace(
            facts=self.facts,
            directory=SimpleNamespace(trainers={}, sees_all=True),
            reputations=judged({}),
            resources=SimpleNamespace(identity=ORGANISER, folder=folder),
            control_gossip=SimpleNamespace(read_file=lambda: self.facts.update(self.file.read_signed())),
            run_time=lambda: self.reached,
        )
        self.restart()

    @property
    def length(self) -> float:
        return self.facts.control.length(self.run).total_tokens / TOKENS

    @property
    def reached(self) -> Reached:
        return Reached(self.facts.ledger.num_used, self.facts.ledger.state)

    @property
    def lr_scale(self) -> float:
        ledger = self.facts.ledger
        return amended_decay_fraction(
            self.run, self.facts.control, done=ledger.used_fraction, num_steps=ledger.num_used
        )

    def restart(self) -> None:
        self.setter = LengthSetter(self.node, self.file)

    def sign(self, control: Control) -> None:
        self.file.sign(control, ORGANISER)
        self.node.control_gossip.read_file()

    async def train(self, peers: list[TrainerRecord], length: float = math.inf, *, is_online: bool = True) -> None:
        """Train this much more, at most until the run's end."""
        self.node.directory.trainers = {peer.peer: peer for peer in peers}
        ledger = self.facts.ledger
        until = ledger.used_tokens + length * TOKENS
        while ledger.used_tokens < until and not ledger.is_used_up:
            await asyncio.sleep(2 * ledger.unit_tokens / sum(peer.tokens_per_s for peer in peers))
            ledger.merge(LedgerState(start=ledger.num_used + 2))
            if is_online:
                await self.setter.poll()


@pytest.mark.parametrize("lone_length", [0.0, 0.5, 0.8])
@virtual
async def test_a_crowd_lengthens_the_part_of_the_run_that_it_trains(tmp_path: Path, lone_length: float) -> None:
    scene = LengthScene(tmp_path)
    await scene.train(ALONE, lone_length)
    await scene.train(CROWD)
    assert scene.length == pytest.approx(lone_length + (1 - lone_length) * FACTOR, rel=0.03)
    assert scene.facts.control.num_length_changes == 1


@pytest.mark.parametrize("is_online", [True, False])
@virtual
async def test_the_run_shrinks_when_the_crowd_leaves_also_after_a_restart(tmp_path: Path, is_online: bool) -> None:
    scene = LengthScene(tmp_path)
    await scene.train(CROWD, 0.1 * FACTOR)
    await scene.train(CROWD, 0.4 * FACTOR, is_online=is_online)
    if not is_online:
        scene.restart()
    await scene.train(ALONE)
    assert scene.length == pytest.approx(0.5 * FACTOR + 0.5, rel=0.03)


@pytest.mark.parametrize("restarts", [False, True])
@virtual
async def test_a_crowd_that_is_verified_again_one_by_one_keeps_its_length(tmp_path: Path, restarts: bool) -> None:
    scene = LengthScene(tmp_path)
    await scene.train(CROWD, 0.3 * FACTOR)
    await scene.train([], 0.0)
    await scene.setter.poll()
    await asyncio.sleep(86_400.0)
    if restarts:
        scene.restart()
    for num_verified in (1, 4, 8, 16, 20, 24, 28):
        await scene.train(CROWD[:num_verified], 0.005)
    await scene.train(CROWD, 0.1 * FACTOR)
    assert (scene.facts.control.num_length_changes, scene.lr_scale) == (1, 1.0)


@virtual
async def test_a_node_that_is_cut_off_with_one_peer_does_not_end_the_crowds_run_early(tmp_path: Path) -> None:
    scene = LengthScene(tmp_path)
    await scene.train(CROWD, 0.2)
    await scene.train(ALONE, 2.0 / len(CROWD))
    await scene.train(CROWD, 2.0, is_online=False)  # the other side has trained this meanwhile
    await scene.train(CROWD)
    assert scene.length == pytest.approx(FACTOR, rel=0.05)


@pytest.mark.slow
@pytest.mark.parametrize("has_lost_file", [False, True])
@virtual
async def test_a_restart_during_a_partition_does_not_shorten_the_run(tmp_path: Path, has_lost_file: bool) -> None:
    scene = LengthScene(tmp_path)
    await scene.train(CROWD, 0.2)
    await scene.train(ALONE, 1.0 / len(CROWD))
    await scene.train(CROWD, 0.5, is_online=False)  # the one peer has averaged with the crowd meanwhile
    if has_lost_file:
        (tmp_path / RunFile.LENGTH).unlink()
        (tmp_path / f"{RunFile.LENGTH}.copy").unlink()
    scene.restart()
    await scene.train(ALONE, 1.0 / len(CROWD))
    await scene.train(CROWD)
    assert scene.length == pytest.approx(FACTOR, rel=0.05)
    assert scene.facts.control.num_length_changes == 1


@virtual
async def test_a_run_that_has_shrunk_to_a_short_rest_grows_again_when_the_crowd_returns(tmp_path: Path) -> None:
    scene = LengthScene(tmp_path)
    crowd = [record(number, tokens_per_s=SPEED) for number in range(1, 129)]
    factor = length_factor(128, num_averages=LONE_AVERAGES / 128)
    await scene.train(crowd, 0.1)
    await scene.train(crowd, 0.6 * factor - 0.2, is_online=False)
    await scene.train(crowd, 0.1)
    await scene.train(ALONE, 0.1)
    assert scene.facts.ledger.is_complete
    await scene.train(crowd, 0.1)
    assert scene.length == pytest.approx(0.9 * factor + 0.1, rel=0.05)


@pytest.mark.parametrize("trained_length", [0.0, 0.2])
@virtual
async def test_the_limit_falls_if_large_data_is_smaller_than_estimated(tmp_path: Path, trained_length: float) -> None:
    scene = LengthScene(tmp_path, max_length=3)
    await scene.train(CROWD, trained_length)
    data = DataChange(plan="0" * 64, epoch_units=scene.facts.ledger.epoch_units // 2, since=LedgerState())
    scene.sign(scene.facts.control.model_copy(update={"data": data}))
    await scene.train(CROWD)
    assert scene.length == pytest.approx(1.5, rel=0.01)


@virtual
async def test_a_node_that_returns_makes_up_for_a_crowd_that_arrived_meanwhile(tmp_path: Path) -> None:
    scene = LengthScene(tmp_path)
    await scene.train(CROWD, 0.8, is_online=False)
    await scene.train(CROWD)
    assert scene.length == pytest.approx(FACTOR, rel=0.01)


@virtual
async def test_a_late_crowd_stretches_the_decay_and_does_not_loosen_the_check_of_checkpoints(tmp_path: Path) -> None:
    scene = LengthScene(tmp_path)
    await scene.train(ALONE, 0.7)
    while not scene.facts.ledger.is_used_up:
        before = scene.lr_scale
        await scene.train(CROWD, 0.02)
        assert before - 0.06 < scene.lr_scale < before
    assert scene.length > 1.5
    assert scene.lr_scale == pytest.approx(0.1)
    assert not scene.facts.policy().amended_until_round


@pytest.mark.parametrize("is_verified", [False, True])
@virtual
async def test_public_peers_lengthen_a_run_only_if_they_are_verified(tmp_path: Path, is_verified: bool) -> None:
    scene = LengthScene(tmp_path)
    if is_verified:
        scene.node.reputations = judged(dict.fromkeys(range(2, 33), "verified"))
    await scene.train([*ALONE, *(public(number, tokens_per_s=SPEED) for number in range(2, 33))], 0.1)
    assert scene.length == pytest.approx(FACTOR if is_verified else 1.0, rel=0.01)


@pytest.mark.parametrize("speed", [SPEED, SPEED / 20, 5e-324])
@virtual
async def test_one_friend_does_not_change_a_long_run(tmp_path: Path, speed: float) -> None:
    scene = LengthScene(tmp_path)
    await scene.train([*ALONE, record(2, tokens_per_s=speed)])
    assert not scene.facts.control.length_changes


@pytest.mark.parametrize(("max_length", "length"), [(0, 1), (2, 2)])
@virtual
async def test_a_run_never_grows_beyond_its_manifests_limit(tmp_path: Path, max_length: int, length: int) -> None:
    scene = LengthScene(tmp_path, max_length=max_length)
    await scene.train(CROWD)
    assert (scene.length, scene.facts.control.num_length_changes) == (length, length - 1)


@virtual
async def test_a_crowd_that_comes_and_goes_causes_few_amendments_and_the_worth_is_reached(tmp_path: Path) -> None:
    scene = LengthScene(tmp_path)
    while not scene.facts.ledger.is_used_up:
        await scene.train(CROWD, 0.006 * NUM_POLLS)
        await scene.train(ALONE, 0.006 * NUM_POLLS)
    assert scene.facts.control.num_length_changes <= MAX_LENGTH_CHANGES
    assert scene.length * (1 + 1 / FACTOR) / 2 == pytest.approx(1.0, abs=0.15)


@pytest.mark.parametrize("command", ["length", "data", "finish"])
@virtual
async def test_an_amendment_by_the_organiser_is_kept_even_before_the_node_reads_it(
    tmp_path: Path, command: str
) -> None:
    scene = LengthScene(tmp_path)
    control = scene.facts.control
    changed = {
        "length": with_length(control, Length(TOKENS), manifest=scene.run, reached=scene.reached),
        "data": control.model_copy(update={"data_notes": [DataNote(from_round=0, added_tokens=0)]}),
        "finish": control.model_copy(update={"last_round": 10_000}),
    }
    scene.file.sign(changed[command], ORGANISER)
    await scene.train(CROWD)
    assert scene.file.read().number == 1


@virtual
async def test_a_rollback_forgets_the_growth_since_its_checkpoint(tmp_path: Path) -> None:
    scene = LengthScene(tmp_path)
    await scene.train(ALONE, 0.3)
    checkpoint = scene.reached
    await scene.train(CROWD, 1.0)
    control = rewind_length(scene.facts.control, manifest=scene.run, reached=checkpoint)
    scene.sign(control.model_copy(update={"num_rollbacks": 1}))
    scene.facts.ledger.merge(checkpoint.ledger)
    await scene.train(ALONE)
    assert scene.length == pytest.approx(1.0, abs=0.02)


@pytest.mark.slow
@virtual
async def test_real_peers_train_the_grown_length_and_say_so(run: Run, tmp_path: Path) -> None:
    swarm = swarm_for(run, tmp_path, num_steps=90, sync__max_tokens=120 * STEP_TOKENS)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, *NAMES, step_s=2.0)
    assert_one_model(swarm, *NAMES)
    assert 115 <= steps_of(swarm, *NAMES) <= 135
    assert "grown from 5,760" in swarm.events("a", "amended")[-1]["change"]
