"""Sites with unequal machines and unequal data, which are not always online together."""

import asyncio
import random
from pathlib import Path
from typing import Any

import pytest

from bootstrap.amendments.amending import AmendOptions
from bootstrap.creation.run_length import RunLength
from llm_node.cli.whole_run.train import site_lines
from model.training import privacy
from protocol.errors import UserError
from protocol.run import sites
from protocol.run.records import SiteNote
from tests.bootstrap.stories import kept, story
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import virtual
from tests.waiting import eventually

LETTERS = {"a": "QZ", "b": "JX"}


class SiteSwarm(VirtualSwarm):
    """By default, the run has two epochs, and each site needs about twenty steps for one."""

    def __init__(self, run: Run, folder: Path, **length: float) -> None:
        local = changed(run, data__kind="local", data__index=None, data__train_tokens=0, sync__total_rounds=0)
        super().__init__(changed(local, sync__snapshot_rounds=8, **length or {"sync__total_epochs": 2.0}), folder)

    def join(self, tasks: asyncio.TaskGroup, name: str, *, num_chars: int = 1300, **options: Any) -> asyncio.Task[Any]:
        path = self.folder("data") / f"{name}.txt"
        path.write_text("".join(random.Random(0).choices(LETTERS[name], k=num_chars)))
        return tasks.create_task(self.live(name, local_data=path, **{"step_s": 0.1, **options}))

    def note(self, name: str) -> SiteNote:
        return (self.peers[name].session.announcement.site_note() if name in self.peers else None) or SiteNote()

    async def until_epochs(self, name: str, epochs: float) -> None:
        await eventually(lambda: self.note(name).epochs >= epochs, poll_s=0.5)

    def texts(self, name: str, event: str) -> str:
        return "\n".join(found.text for found in self.recorded[name] if found.name == event)

    def organisers_summary(self) -> list[str]:
        return site_lines(self.controls().folder, self.signed.manifest)


@pytest.mark.slow
@virtual
async def test_the_slowest_site_measures_only_the_snapshots_that_it_can_afford(run: Run, tmp_path: Path) -> None:
    swarm = SiteSwarm(run, tmp_path, sync__total_epochs=4.0)
    async with swarm.organiser(), story() as tasks:
        swarm.join(tasks, "a")
        swarm.join(tasks, "b", step_s=2.0, call_s=0.2)
        await swarm.until_epochs("b", 0.5)
        swarm.peers["b"].session.compute.duty = 0.01
        await asyncio.sleep(10.0)
        num_before = {name: len(swarm.events(name, "snapshot_kept")) for name in "ab"}
    assert len(swarm.events("b", "snapshot_kept")) <= num_before["b"] + 1
    assert len(swarm.events("a", "snapshot_published")) >= 3
    assert len(swarm.events("a", "snapshot_kept")) > num_before["a"]
    assert swarm.summaries["b"].agreed


@pytest.mark.slow
@pytest.mark.parametrize("length", [{}, pytest.param({"sync__total_tokens": 5200}, marks=pytest.mark.slow)])
@virtual
async def test_a_slow_site_is_learnt_as_well_as_a_fast_one(run: Run, tmp_path: Path, length: dict[str, int]) -> None:
    swarm = SiteSwarm(run, tmp_path, **length)
    async with swarm.organiser():
        async with story() as tasks:
            swarm.join(tasks, "a")
            swarm.join(tasks, "b", step_s=2.0)
        await swarm.until("organiser", "site_result")
    for name in "ab":
        assert swarm.note(name).epochs == pytest.approx(2.0, abs=0.25)
        assert (swarm.summaries[name].heldout_loss_end or 9.0) < 1.0
    assert "because b needs longer" in swarm.texts("a", "site_slowed")
    assert not swarm.events("b", "site_slowed")
    note = swarm.note("b")
    assert swarm.organisers_summary() == swarm.texts("organiser", "site_result").split("\n")
    assert swarm.organisers_summary()[1] == (
        f"Site b: {note.epochs:.2f} epochs of 1,216 tokens trained; loss {note.first_loss:.3f} before, {note.loss:.3f} after"
    )


@pytest.mark.slow
@virtual
async def test_a_late_site_with_tenfold_data_gets_all_its_epochs(run: Run, tmp_path: Path) -> None:
    swarm = SiteSwarm(run, tmp_path, sync__total_epochs=1.0)
    async with story() as tasks:
        swarm.join(tasks, "a", num_chars=1000, step_s=1.5)
        await swarm.until_epochs("a", 0.5)
        swarm.join(tasks, "b", num_chars=10_000)
    assert 1.0 <= swarm.note("b").epochs < 1.1
    assert 1.0 <= swarm.note("a").epochs < 1.3
    assert (swarm.summaries["a"].heldout_loss_end or 9.0) < 1.5


@pytest.mark.slow
@virtual
async def test_a_site_is_not_told_that_weights_have_diverged_which_suit_another_site(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = SiteSwarm(run, tmp_path, sync__total_epochs=1.0)
    async with story() as tasks:
        for name in "ab":
            swarm.join(tasks, name)
        await swarm.until_epochs("b", 0.3)
        monkeypatch.setattr(swarm.peers["b"].learner, "local_loss", lambda weights: 9.0)
    assert (swarm.summaries["b"].heldout_loss_end, swarm.summaries["b"].divergence) == (9.0, "")
    assert not swarm.events("b", "run_diverged")


@pytest.mark.slow
@virtual
async def test_the_rare_steps_of_a_slow_site_are_not_clipped(run: Run, tmp_path: Path) -> None:
    swarm = SiteSwarm(run, tmp_path, sync__total_epochs=0.6)
    async with story() as tasks:
        swarm.join(tasks, "a")
        swarm.join(tasks, "b", step_s=20.0)
    assert {exchange["outcome"] for name in "ab" for exchange in swarm.events(name, "exchange")} <= {
        "averaged",
        "alone",
    }
    assert swarm.peers["a"].progress.useful_round_s > 10.0


@pytest.mark.slow
@virtual
async def test_a_restarted_site_waits_for_an_absent_one_without_the_organiser(run: Run, tmp_path: Path) -> None:
    swarm = SiteSwarm(run, tmp_path)
    async with story() as tasks:
        for name in "ab":
            swarm.join(tasks, name, step_s=1.0)
        await swarm.until_epochs("b", 0.5)
        swarm.stop()
    await asyncio.sleep(3 * 86_400)
    async with story() as tasks:
        swarm.join(tasks, "a")
        await swarm.until("a", "waiting_for_site", site="b")
        await asyncio.sleep(30.0)
        assert swarm.note("a").epochs < 0.9
        swarm.join(tasks, "b")
    assert swarm.texts("a", "site_wait_over") == "Training goes on with b"
    assert all(2.0 <= swarm.note(name).epochs < 2.3 and swarm.summaries[name].agreed for name in "ab")


@pytest.mark.slow
@pytest.mark.expects_warning("Site b was last seen")
@virtual
async def test_a_site_that_never_returns_is_given_up(run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sites, "MIN_SITE_PATIENCE_S", 30.0)
    swarm = SiteSwarm(run, tmp_path)
    async with swarm.organiser(), story() as tasks:
        for name in "ab":
            swarm.join(tasks, name, step_s=0.5)
        await swarm.until_epochs("b", 0.5)
        swarm.stop("b")
    assert swarm.texts("a", "site_wait_over") == "Training goes on without b"
    assert swarm.summaries["a"].is_approved
    assert swarm.organisers_summary()[-1].startswith("warning: Site b was last seen training at 0.5")


@pytest.mark.slow
@virtual
async def test_a_site_that_joins_near_the_end_gets_the_full_learning_rate(run: Run, tmp_path: Path) -> None:
    swarm = SiteSwarm(run, tmp_path)
    async with story() as tasks:
        swarm.join(tasks, "a", step_s=2.0)
        await swarm.until_epochs("a", 1.8)
        swarm.join(tasks, "b")
    assert all((summary.heldout_loss_end or 9.0) < 1.0 for summary in swarm.summaries.values())


@pytest.mark.slow
@pytest.mark.expects_warning("Site b has joined, but has not trained")
@virtual
async def test_a_site_that_pauses_from_the_start_is_counted_awaited_and_reported(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sites, "MAX_SITE_PATIENCE_S", 40.0)
    swarm = SiteSwarm(run, tmp_path, sync__total_epochs=1.0, sync__min_peers=2)
    swarm.with_limits = {"b"}
    swarm.sensors.on_battery = True
    async with swarm.organiser(), story() as tasks:
        swarm.join(tasks, "b")
        await swarm.join(tasks, "a")
        swarm.stop()
    assert swarm.texts("a", "site_wait_over") == "Training goes on without b"
    assert "warning: Site b has joined, but has not trained" in swarm.organisers_summary()[-1]


@pytest.mark.slow
@virtual
async def test_sites_that_never_meet_take_turns(run: Run, tmp_path: Path) -> None:
    swarm = SiteSwarm(run, tmp_path)
    async with swarm.organiser():
        async with story() as tasks:
            swarm.join(tasks, "a", step_s=1.0)
            await swarm.until_epochs("a", 0.2)
            swarm.stop()
        for name in "bababababa":
            await asyncio.sleep(120.0)  # the other site's record expires
            swarm.recorded.pop(name, None)
            async with story() as tasks:
                shift = swarm.join(tasks, name, step_s=0.5)
                while not (shift.done() or swarm.events(name, "waiting_for_site")):  # noqa: ASYNC110
                    await asyncio.sleep(1.0)
                swarm.stop(name)
            if swarm.summaries[name].finished:
                break
    assert swarm.summaries[name].is_approved
    assert all(2.0 <= swarm.note(name).epochs < 2.4 for name in "ab")
    assert not swarm.events("organiser", "earlier_model")  # the last site alone would prefer one
    num_steps = sum(swarm.note(name).trained_tokens for name in "ab") // 64
    assert kept(swarm)[-1].approved.ledger.num_steps == num_steps - 1  # the first stop interrupts a step


@pytest.mark.slow
@virtual
async def test_epochs_can_be_added_and_are_repeated_after_a_rollback(run: Run, tmp_path: Path) -> None:
    swarm = SiteSwarm(run, tmp_path, sync__total_epochs=1.0)
    async with swarm.organiser():
        async with story() as tasks:
            swarm.join(tasks, "a")
        for length, reason in ((RunLength(tokens=10**6), "use --epochs"), (RunLength(epochs=0.5), "1 epochs already")):
            with pytest.raises(UserError, match=reason):
                swarm.controls().amend(AmendOptions(length=length))
        first_end = kept(swarm)[-1].approved
        swarm.controls().amend(AmendOptions(length=RunLength(epochs=2.0)))
        await asyncio.sleep(10.0)
        async with story() as tasks:
            swarm.join(tasks, "a", step_s=1.0)
            await swarm.until_epochs("a", 1.5)
            swarm.controls().roll_back(first_end.round)
    assert swarm.note("a").epochs == 2.0
    assert kept(swarm)[-1].approved.ledger.num_steps == 2 * first_end.ledger.num_steps


@pytest.mark.slow
@virtual
async def test_a_site_with_noise_hides_its_size_and_trains_no_more_than_its_epochs(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    draws = iter([24.0])
    monkeypatch.setattr(privacy, "add_normal_noise", lambda values, std: std > 1.0 and values.add_(next(draws)))
    swarm = SiteSwarm(run, tmp_path, sync__total_epochs=1.0)
    async with story() as tasks:
        swarm.join(tasks, "a", step_s=1.0, noise=0.2, max_rounds=2)
    async with story() as tasks:
        swarm.join(tasks, "a", step_s=1.0, noise=0.2)
        await swarm.until_epochs("a", 0.7)
        swarm.join(tasks, "b")
    note = swarm.note("a")
    assert (note.data_tokens, note.epochs, note.first_loss, note.loss) == ((76 + 24) * 16, 1.0, None, None)
    assert swarm.summaries["a"].agreed
    assert swarm.note("b").epochs >= 1.0


@pytest.mark.slow
@pytest.mark.expects_warning("reached its limit on epochs")
@virtual
async def test_a_site_that_reports_no_progress_cannot_make_another_exceed_its_stated_limit(
    run: Run, tmp_path: Path
) -> None:
    swarm = SiteSwarm(run, tmp_path)
    async with story() as tasks:
        swarm.join(tasks, "a")
        swarm.join(tasks, "b", max_epochs=1000.0)
        await swarm.until("b", "training")
        swarm.peers["b"].learner._site.count_step = lambda tokens: None  # type: ignore[union-attr]
        await swarm.until("a", "epoch_limit_reached")
        await asyncio.sleep(30.0)
        swarm.stop_without_hand_over()
    assert "site's data is 4 for this run" in swarm.texts("a", "epoch_limit")
    assert 3.9 < len(swarm.events("a", "step")) * 64 / swarm.note("a").data_tokens <= 4.0


@pytest.mark.slow
@pytest.mark.expects_warning("reached (its|the) limit")
@virtual
async def test_the_owners_limit_holds_over_a_restart_and_the_run_ends_without_that_site(
    run: Run, tmp_path: Path
) -> None:
    swarm = SiteSwarm(run, tmp_path)
    async with swarm.organiser(), story() as tasks:
        swarm.join(tasks, "b", step_s=0.5)
        first = swarm.join(tasks, "a", max_epochs=1.0)
        await swarm.until_epochs("a", 0.6)
        swarm.stop("a")
        await first
        swarm.join(tasks, "a", max_epochs=1.0)
    assert 0.9 < len(swarm.events("a", "step")) * 64 / swarm.note("a").data_tokens <= 1.0
    assert swarm.note("b").epochs >= 2.0
    assert swarm.summaries["a"].is_approved
    assert "Site a has reached the limit" in swarm.organisers_summary()[-1]


@pytest.mark.slow
@virtual
async def test_the_organiser_is_told_of_a_wait_and_the_printed_command_ends_it(run: Run, tmp_path: Path) -> None:
    swarm = SiteSwarm(run, tmp_path)
    async with swarm.organiser(), story() as tasks:
        for name in "ab":
            swarm.join(tasks, name, step_s=0.5)
        await swarm.until_epochs("b", 0.5)
        swarm.stop("b")
        await swarm.until("organiser", "waiting_for_site", site="b")
        await asyncio.sleep(10.0)
        swarm.controls().revoke(swarm.texts("organiser", "waiting_for_site").split()[-1].strip("`"))
    assert "`" not in swarm.texts("a", "waiting_for_site"), "it would be completed with the volunteer's home"
    assert "waiting for b" in swarm.texts("organiser", "swarm")
    assert swarm.summaries["a"].is_approved
    assert asyncio.get_running_loop().time() < 300.0


@pytest.mark.slow
@pytest.mark.expects_warning("reached (its|the) limit")
@virtual
async def test_a_run_that_outgrows_the_limit_waits_until_the_owner_raises_it(run: Run, tmp_path: Path) -> None:
    swarm = SiteSwarm(run, tmp_path, sync__total_epochs=1.0)
    async with swarm.organiser(), story() as tasks:
        first = swarm.join(tasks, "a", step_s=1.0)
        await swarm.until_epochs("a", 0.2)
        swarm.controls().amend(AmendOptions(length=RunLength(epochs=3.0)))
        await eventually(lambda: "`llm-node finish`" in swarm.texts("organiser", "notice"), poll_s=1.0)
        await asyncio.sleep(60.0)
        assert (first.done(), swarm.note("a").epochs) == (False, 2.0)
        swarm.stop("a")
        await first
        swarm.join(tasks, "a")
    assert swarm.summaries["a"].is_approved
    assert swarm.note("a").epochs >= 3.0
