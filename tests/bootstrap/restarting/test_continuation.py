"""Every row of the table that decides whether `train` and `Host` continue a saved run."""

from typing import get_args

import pytest

from bootstrap.restarting.continuation import Change, Decision, IfChanged, SavedRun, decide

SAME = Decision.CONTINUE
OLD = Decision.CONTINUE_WITHOUT_CHANGES
NEW = Decision.BEGIN_AFTER_CHANGE
NEXT = Decision.BEGIN_AFTER_END


@pytest.mark.parametrize(
    ("command", "state", "change", "stop_resume_new"),
    [
        ("train", "untrained", "none", [SAME, SAME, SAME]),
        ("train", "unfinished", "none", [SAME, SAME, SAME]),
        ("train", "ended", "none", [SAME, SAME, SAME]),
        ("train", "untrained", "inputs", [NEW, OLD, NEW]),
        ("train", "unfinished", "inputs", [Decision.REFUSE_INPUTS, OLD, NEW]),
        ("train", "ended", "inputs", [NEW, OLD, NEW]),
        ("host", "untrained", "none", [SAME, SAME, SAME]),
        ("host", "unfinished", "none", [SAME, SAME, SAME]),
        ("host", "ended", "none", [NEXT, SAME, NEXT]),
        ("host", "untrained", "inputs", [NEW, OLD, NEW]),
        ("host", "unfinished", "inputs", [Decision.REFUSE_INPUTS, OLD, NEW]),
        ("host", "ended", "inputs", [NEXT, OLD, NEXT]),
        ("host", "untrained", "model", [NEW, NEW, NEW]),
        ("host", "unfinished", "model", [Decision.REFUSE_MODEL, Decision.REFUSE_MODEL, NEW]),
        ("host", "ended", "model", [NEXT, Decision.REFUSE_MODEL, NEXT]),
    ],
)
def test_each_choice_of_if_changed_has_its_decision(
    command: str, state: str, change: Change, stop_resume_new: list[Decision]
) -> None:
    run = SavedRun(
        change=change, is_script=command == "host", has_trained=state != "untrained", has_ended=state == "ended"
    )
    assert [decide(run, choice) for choice in get_args(IfChanged)] == stop_resume_new
