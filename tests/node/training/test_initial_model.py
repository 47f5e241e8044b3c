"""The model at the start of a run."""

from __future__ import annotations

from pathlib import Path

import pytest

from protocol.errors import UserError
from protocol.manifest import InitialStateSpec
from tests.node.runs import tiny_run
from tests.node.training.trainers import trainer_of


def test_initial_weights_that_do_not_have_the_hash_in_the_manifest_are_refused(tmp_path: Path) -> None:
    signed, store = tiny_run(tmp_path)
    wrong = signed.manifest.model_copy(update={"initial_state": InitialStateSpec(seed=1, sha256="0" * 64)})
    with pytest.raises(UserError, match="initial_state"):
        trainer_of(wrong, store)
