"""`llm-node limits`, `pause` and `resume`, and the limits among the options of `join`."""

from pathlib import Path

import pytest

from llm_node.cli.options import IS_RESTART
from node.limits.settings import Limits, read_limits
from tests.llm_node.cli.runner import done, refused


def test_options_change_only_their_own_limits_and_keep_the_owners_comments(home: Path) -> None:
    done("limits", f"--home={home}", "--upload-mbit=5", "--no-pause-on-battery")
    path = home / "limits.toml"
    path.write_text("# my router is slow\n" + path.read_text())
    shown = done("limits", f"--home={home}", "--duty=50", "--monthly-gb=200")
    assert read_limits(path) == Limits(upload_mbit=5.0, pause_on_battery=False, duty=50, monthly_gb=200.0)
    assert path.read_text().startswith("# my router is slow\n")
    assert "  upload at most 5 Mbit/s\n" in shown
    assert "Traffic this month: 0 B" in shown


@pytest.mark.parametrize("command", ["limits", "join"])
@pytest.mark.parametrize(
    "option",
    [
        "--hours=25-3",
        "--hours=7",
        "--hours=",
        "--hours=monday",
        "--hours=22-7 mon-fri",
        "--duty=0",
        "--upload-mbit=0.01",
        "--disk-gb=nan",
    ],
)
def test_a_wrong_limit_is_named_and_changes_nothing(home: Path, command: str, option: str) -> None:
    assert refused(command, f"--home={home}", "--monthly-gb=5", option).startswith(
        f"{option.partition('=')[0]} cannot be"
    )
    assert not (home / "limits.toml").exists()


@pytest.mark.parametrize(
    ("text", "reason"), [("duty = ", "not valid TOML"), ("speed = 1", "is not a limit"), ('duty = "half"', "duty in ")]
)
def test_a_mistake_in_the_file_is_named_but_does_not_prevent_a_pause(home: Path, text: str, reason: str) -> None:
    home.mkdir()
    (home / "limits.toml").write_text(text)
    assert reason in refused("limits", f"--home={home}")
    assert reason in done("pause", f"--home={home}")
    assert (home / "pause").exists()


def test_join_keeps_its_limits_for_later(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("llm_node.cli.running.terminal.run_join", lambda *arguments, **options: None)
    done("join", f"--home={home}", "--hours=22-7")
    done("join", f"--home={home}")
    assert read_limits(home / "limits.toml").hours == "22-7"
    done("limits", f"--home={home}", "--hours=1-5")
    monkeypatch.setenv(IS_RESTART, "1")
    done("join", f"--home={home}", "--hours=22-7", "--follow")
    assert read_limits(home / "limits.toml").hours == "1-5", "following a new run does not undo a later change"


def test_pause_and_resume_say_what_holds_now(home: Path) -> None:
    assert "until " in done("pause", "2h", f"--home={home}")
    assert "resume" in done("pause", f"--home={home}")
    assert "may train again" in done("resume", f"--home={home}")
    assert "not a duration" in refused("pause", "soon", f"--home={home}")
