"""A run that has taught its model little says so."""

import pytest

from bootstrap.creation.new_run import planned_run
from node.peer.little_change import little_change_warning


@pytest.mark.parametrize(
    ("before", "after", "num_steps", "words"),
    [
        (3.0, 2.0, 3, "only 3 steps"),
        (3.0, 0.005, 14, ""),
        (3.0, 2.99, 500, "held-out loss has hardly changed, from 3.000 to 2.990"),
        (3.0, 3.5, 500, "worse"),
        (3.0, 3.5, 10, "worse"),
        (3.0, 2.0, 0, ""),
        (0.002, 0.004, 500, ""),
        (0.002, 0.067, 500, "worse"),
        (0.002, 0.4, 500, "worse"),
        (None, 2.0, 500, ""),
    ],
)
def test_the_warning_names_the_cause_and_a_remedy(
    before: float | None, after: float, num_steps: int, words: str
) -> None:
    warning = little_change_warning(planned_run("1m"), before=before, after=after, num_steps=num_steps)
    assert words in warning
    assert ("--epochs" in warning) == bool(warning) == bool(words)


@pytest.mark.parametrize(("after", "num_steps"), [(3.0, 0), (3.5, 500), (2.9, 10)])
def test_a_run_that_ends_with_an_early_or_worse_model_names_memorizing(after: float, num_steps: int) -> None:
    warning = little_change_warning(planned_run("1m"), before=3.0, after=after, num_steps=num_steps)
    assert warning.endswith("train again with --memorize.")


def test_a_run_that_memorizes_must_reach_a_low_loss() -> None:
    run = planned_run("1m")
    run = run.model_copy(update={"data": run.data.model_copy(update={"memorizes": True})})
    assert not little_change_warning(run, before=3.0, after=0.01, num_steps=100)
    assert little_change_warning(run, before=3.0, after=0.5, num_steps=100).endswith("more --epochs or --tokens.")
    assert "worse" in little_change_warning(run, before=3.0, after=3.5, num_steps=100)
