"""Faults that were found. `python -m tests.benchmarks.faults --replay FILE` shows the trace of a story."""

from pathlib import Path

import pytest

from tests.faults.playing import Farewell, Played, Players
from tests.faults.story import Story

pytestmark = pytest.mark.slow

STORIES = Path(__file__).with_name("stories")
LACKS_MODEL = "The organiser has not confirmed this model"


def play(pool: Players, path: Path) -> Played:
    played = pool.play(Story.model_validate_json(path.read_text()))
    assert not played.violations, "\n".join(played.trace)
    return played


def farewells(played: Played, name: str) -> list[Farewell]:
    return [farewell for farewell in played.farewells if farewell.name == name]


def assert_submitted(played: Played, farewell: Farewell) -> None:
    assert "The run is complete" in farewell.words
    assert LACKS_MODEL not in farewell.words
    assert played.final_loss == pytest.approx(farewell.loss, abs=1e-3)


@pytest.mark.parametrize("name", ["friend_returns", "organiser_sleeps_near_the_end"])
def test_a_friend_finishes_without_the_organiser_and_submits_the_model_later(pool: Players, name: str) -> None:
    played = play(pool, STORIES / f"{name}.json")
    alone, back = farewells(played, "b")
    assert "The run is complete" in alone.words
    assert LACKS_MODEL in alone.words
    assert_submitted(played, back)
    assert back.ended_s - back.began_s < 30.0
    assert played.final_loss is not None
    assert alone.loss is not None
    assert played.final_loss <= alone.loss + 1e-3


def test_a_peer_gives_the_final_model_back_to_an_organiser_that_has_lost_its_home(pool: Players) -> None:
    played = play(pool, STORIES / "home_lost_after_the_end.json")
    first, back = farewells(played, "a")
    assert_submitted(played, first)
    assert_submitted(played, back)
    assert back.ended_s - back.began_s < 30.0


def test_the_run_ends_soon_after_a_full_disk_is_freed(pool: Players) -> None:
    played = play(pool, STORIES / "disk_full_at_the_end.json")
    (farewell,) = farewells(played, "a")
    assert_submitted(played, farewell)
    assert 0.0 < farewell.ended_s - played.calm_since_s < 30.0


def test_the_run_ends_soon_after_a_slow_uplink_recovers(pool: Players) -> None:
    played = play(pool, STORIES / "slow_uplink_at_the_end.json")
    (farewell,) = farewells(played, "a")
    assert_submitted(played, farewell)
    assert abs(farewell.ended_s - played.calm_since_s) < 30.0


def test_the_training_of_a_peer_that_vanishes_before_its_first_average_does_not_count(pool: Players) -> None:
    play(pool, STORIES / "peer_vanishes_before_its_first_average.json")


@pytest.mark.parametrize(
    ("planted", "name", "violation"),
    [
        ("weights_by_round", "friend_returns", "keeps/loss"),
        ("data_counts_without_weights", "peer_vanishes_before_its_first_average", "trains/tokens"),
        ("leaving_without_hand_over", "found/peers_train_in_shifts", "shifts/silent"),
        ("credit_of_one_session", "found/peers_train_in_shifts", "totals/credit"),
    ],
)
def test_the_invariants_notice_a_planted_fault(pool: Players, planted: str, name: str, violation: str) -> None:
    story = Story.model_validate_json((STORIES / f"{name}.json").read_text())
    assert violation in pool.play(story, planted=planted).violations


@pytest.mark.expects_warning("1 of the run's 2 data shards are lost")
def test_waiting_peers_restore_a_run_with_added_data_after_the_organisers_home_is_lost(pool: Players) -> None:
    play(pool, STORIES / "data_is_added_while_the_run_waits.json")


@pytest.mark.parametrize(
    ("name", "is_lost"),
    [
        ("home_lost_just_after_a_rollback", False),
        ("only_peers_have_the_rollback", False),
        ("rollback_is_lost_with_the_home", True),
    ],
)
def test_the_weights_of_a_rollback_count_as_lost_only_if_no_peer_has_them(
    pool: Players, name: str, is_lost: bool
) -> None:
    played = play(pool, STORIES / "found" / f"{name}.json")
    assert any("weights_lost" in line for line in played.trace) == is_lost


def test_the_invariants_notice_a_takeover_that_does_not_wait(pool: Players) -> None:
    story = Story.model_validate_json((STORIES / "found" / "late_machine_and_a_newcomer.json").read_text())
    story = story.model_copy(update={"actions": [("kill", "b") if act[0] == "stop" else act for act in story.actions]})
    assert "newest/takeover" in pool.play(story, planted="takeover_without_waiting").violations


@pytest.mark.expects_warning("1 of the run's 1 data shards are lost")  # if the organiser loses its home
@pytest.mark.parametrize("path", sorted(STORIES.glob("found/*.json")), ids=lambda path: path.stem)
def test_a_story_that_once_failed_keeps_all_invariants(pool: Players, path: Path) -> None:
    play(pool, path)
