"""A lone run gives the same weights in another home, and at another speed."""

from pathlib import Path

import pytest
import torch

from protocol.run.signed_manifest import SignedManifest
from tests.node.runs import Run, changed
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER

pytestmark = pytest.mark.slow


def trained_alone(run: Run, folder: Path, *, name: str, step_s: float = 1.0) -> torch.Tensor:
    """The peer's key and the run's id follow from `name`."""
    manifest = run[0].manifest.model_copy(update={"name": name})
    folder.mkdir()
    swarm = VirtualSwarm((SignedManifest.sign(manifest, ORGANISER), run[1]), folder)
    swarm.train(name, step_s=step_s, is_organisers_own=True)
    return swarm.weights(name)


def with_steps(run: Run, num_steps: int) -> Run:
    inner = run[0].manifest.inner
    total_tokens = num_steps * inner.step_sequences * inner.sequence_tokens
    return changed(run, sync__total_rounds=0, sync__total_tokens=total_tokens, inner__steps_grow=True)


def test_the_weights_follow_only_from_the_seed(run: Run, tmp_path: Path) -> None:
    run = with_steps(run, 24)
    first = trained_alone(run, tmp_path / "first", name="first")
    assert torch.equal(first, trained_alone(run, tmp_path / "second", name="second", step_s=3.7))
    assert not torch.equal(first, trained_alone(changed(run, data__order_seed=1), tmp_path / "third", name="first"))


def test_a_long_run_ignores_the_speed_only_if_it_must_be_repeatable(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("protocol.run.step_rule.AMPLE_STEPS", 4)
    for is_repeatable in (False, True):
        long = changed(with_steps(run, 24), inner__is_repeatable=is_repeatable)
        fast, slow = (
            trained_alone(long, tmp_path / f"{is_repeatable}-{step_s}", name="peer", step_s=step_s)
            for step_s in (0.1, 1.0)
        )
        assert torch.equal(fast, slow) == is_repeatable
