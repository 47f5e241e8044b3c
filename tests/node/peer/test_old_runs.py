"""Old runs are deleted, but only if nothing is lost with them."""

import os
from pathlib import Path

import pytest

from protocol.helpers.state_files import copy_of
from tests.events import recording
from tests.node.homes import OWN, History


@pytest.fixture
def history(tmp_path: Path) -> History:
    return History(tmp_path)


def test_the_current_run_and_the_last_two_others_stay(history: History) -> None:
    history.add("current", "a", "b", "c", "d")
    events, recorded = recording()
    assert history.clean("current", events) == {"current", "c", "d"}
    assert [(event.name, event.fields["name"]) for event in recorded] == [
        ("old_run_removed", "a"),
        ("old_run_removed", "b"),
    ]
    assert all(50_000 < fields["freed_bytes"] < 55_000 for fields in recorded.fields("old_run_removed"))
    assert history.clean("current") == {"current", "c", "d"}


@pytest.mark.parametrize("file", ["checkpoints/1.checkpoint", "last/0.checkpoint", "noisy_size.txt"])
def test_a_trained_model_and_a_privacy_account_stay_however_many_runs_follow(history: History, file: str) -> None:
    history.add("snapshot", has_snapshot=True)
    history.add("trained", "untrained", "a", "b", "current")
    (history.folders["trained"] / file).parent.mkdir(exist_ok=True)
    (history.folders["trained"] / file).touch()
    assert history.clean("current") == {"snapshot", "trained", "a", "b", "current"}


def test_runs_that_this_identity_organises_stay(history: History) -> None:
    history.add("own", organiser=OWN)
    history.add("old", "a", "b", "current")
    assert history.clean("current") == {"own", "a", "b", "current"}


def test_a_run_with_unknown_settings_is_removed_but_one_with_a_damaged_manifest_stays(history: History) -> None:
    history.add("unknown", "damaged", "a", "b", "current")
    unknown, damaged = (history.folders[name] / "manifest.bin" for name in ("unknown", "damaged"))
    for path in (unknown, damaged):
        copy_of(path).unlink()
    unknown.write_bytes(unknown.read_bytes().replace(b'"format":', b'"colour":1,"format":'))
    damaged.write_bytes(b"damaged")
    for path in (unknown, damaged):
        os.utime(path, (0, 0))
    assert history.clean("current") == {"damaged", "a", "b", "current"}


@pytest.mark.expects_warning("could not remove old runs")
def test_a_run_that_cannot_be_removed_only_causes_a_warning(
    history: History, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise PermissionError

    history.add("old", "a", "b", "current")
    with monkeypatch.context() as patch:
        patch.setattr("os.unlink", refuse)
        assert "old" in history.clean("current")
    assert "could not remove old runs" in caplog.text
    assert history.clean("current") == {"a", "b", "current"}
