"""Sampling from a trained model and exporting it, also from a home with damaged or missing files."""

import shutil
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import tokenizers
import torch

from llm_node.results.trained_model import Sampling, load_trained
from model.data.tokenizer import Tokenizer
from model.formats.checkpoint import save_checkpoint
from node.checkpoints.approved import read_approved
from node.learners.full_model_learner import FullModelLearner
from node.storage.home import Home, blobs_of, keep_manifest, load_run, peer_home
from node.swarm.control_file import ControlFile
from protocol.errors import UserError
from protocol.run.records import LedgerState, SnapshotRef
from protocol.run.run_end import ended_with
from protocol.run.signed_manifest import SignedManifest
from tests.node.homes import left_home
from tests.node.learners.learners import snapshot_of
from tests.node.pipeline.stage_backups import approve
from tests.node.runs import Run
from tests.protocol.samples import ORGANISER, flip_bit


@pytest.fixture
def home(tmp_path: Path, run: Run, learner: FullModelLearner) -> Home:
    """A home with two checkpoints of the tiny run."""
    return left_home(tmp_path / "home", run, learner)


def sample(home: Home, prompt: str = "def ", **changes: Any) -> str:
    options: dict[str, Any] = {"max_tokens": 20, "temperature": 0.8, "top_p": 0.95, "seed": 0} | changes
    return "".join(load_trained(home, None).sample(prompt, Sampling(**options)))


def test_the_weights_of_the_newest_checkpoint_are_loaded(home: Home, learner: FullModelLearner) -> None:
    trained = load_trained(home, None)
    assert trained.round == 2
    loaded = torch.cat([p.detach().reshape(-1) for p in trained.model.parameters()])
    assert torch.equal(loaded, learner.state.replica.base)


@pytest.mark.parametrize(
    ("approved", "state", "is_own_best"),
    [
        (None, "", True),
        (LedgerState(num_steps=1), "", True),
        (LedgerState(num_steps=1), "diverged", False),
        (LedgerState(num_steps=1), "ended", False),
        (LedgerState(num_steps=9), "", False),
    ],
    ids=["none approved", "older one approved", "diverged", "ended with an older one", "a friend went on"],
)
def test_after_ctrl_c_the_last_step_of_the_peer_inside_train_is_used_if_it_is_best(
    tmp_path: Path,
    run: Run,
    learner: FullModelLearner,
    approved: LedgerState | None,
    state: str,
    is_own_best: bool,
) -> None:
    home = left_home(tmp_path, run, learner, num_checkpoints=0)
    (folder,) = home.runs()
    if approved is not None:
        approve(folder, [SnapshotRef(round=1, root=blobs_of(folder).put(snapshot_of(learner)), ledger=approved)])
    if state == "ended":
        with (file := ControlFile(folder, run[0].manifest)).locked() as control:
            file.sign(ended_with(control, read_approved(folder)[0].approved, num_rounds=2, num_units=0), ORGANISER)
    learner.flat.theta.add_(0.5)  # steps since the last average
    learner.state.losses.num_too_high = 9 * (state == "diverged")
    tensors, meta = learner.state.checkpoint()
    meta |= {"ledger": LedgerState(num_steps=5).model_dump_json(), "end": "{}"}
    save_checkpoint(peer_home(folder).run(run[0].manifest.run_id) / "checkpoints", tensors, meta, generation=1)
    trained = load_trained(home, None)
    assert bool(trained.choice_notes) == (approved is not None and state != "ended")
    loaded = torch.cat([parameter.detach().flatten() for parameter in trained.model.parameters()])
    assert torch.equal(loaded, learner.flat.theta if is_own_best else learner.state.replica.base)


def test_samples_have_at_most_max_tokens_tokens(home: Home) -> None:
    trained = load_trained(home, None)
    chunks = list(trained.sample("x", Sampling(max_tokens=30, temperature=1.5, seed=3)))
    assert 0 < len(chunks) <= 30
    assert not any(chunk.endswith("\N{REPLACEMENT CHARACTER}") for chunk in chunks), "no chunk ends inside a character"


@pytest.mark.parametrize("prompt", ["", "ü€\N{GRINNING FACE}", "\0", "x" * 5000], ids=["empty", "emoji", "0", "long"])
def test_any_text_can_be_a_prompt(home: Home, prompt: str) -> None:
    assert isinstance(sample(home, prompt), str)


def test_a_space_between_prompt_and_sample_is_kept_with_the_tokenizers_of_llama(
    home: Home, monkeypatch: pytest.MonkeyPatch
) -> None:
    tokenizer = tokenizers.SentencePieceBPETokenizer()
    tokenizer.train_from_iterator(["once upon a time"], special_tokens=["</s>"], show_progress=False)
    loaded = Tokenizer(tokenizer.to_str().encode(), end_of_text="</s>")
    trained = replace(load_trained(home, None), tokenizer=loaded)
    monkeypatch.setattr(
        "llm_node.results.trained_model.generate", lambda *_args, **_more: iter(loaded.encode("a time"))
    )
    chunks = trained.sample("once upon", Sampling(max_tokens=9))
    assert "".join(chunks) == " a time"


def test_a_run_is_found_by_its_name_or_the_beginning_of_its_id(home: Home, run: Run) -> None:
    manifest = run[0].manifest
    for name in (None, "tiny", manifest.run_id, manifest.run_id[:8]):
        assert load_run(home, name)[0] == manifest
    for name in ("tin", manifest.run_id[1:]):
        with pytest.raises(UserError, match="no run"):
            load_run(home, name)


def test_two_runs_with_the_same_name_must_be_chosen_by_id(home: Home, run: Run) -> None:
    other = SignedManifest.sign(
        run[0].manifest.model_copy(update={"inner": run[0].manifest.inner.model_copy(update={"lr": 0.5})}),
        ORGANISER,
    )
    keep_manifest(home.run(other.manifest.run_id), other)
    with pytest.raises(UserError, match=f"several runs.*{other.manifest.run_id[:12]}"):
        load_run(home, "tiny")
    assert load_run(home, other.manifest.run_id)[0] == other.manifest
    assert load_run(home, run[0].manifest.run_id)[0] == run[0].manifest


def test_a_run_with_a_damaged_manifest_does_not_hide_other_runs(home: Home, run: Run) -> None:
    broken = home.root / "runs" / ("ab" * 32)
    broken.mkdir()
    keep_manifest(broken, run[0])
    for file in broken.glob("manifest.bin*"):
        file.write_bytes(b"garbage")
    assert load_run(home, run[0].manifest.name)[0] == run[0].manifest
    with pytest.raises(UserError, match="damaged"):
        load_run(home, None)


def test_a_run_without_a_checkpoint_is_an_error(tmp_path: Path, run: Run, learner: FullModelLearner) -> None:
    with pytest.raises(UserError, match="no checkpoint of the whole model"):
        load_trained(left_home(tmp_path, run, learner, num_checkpoints=0), None)


def test_a_checkpoint_copied_from_a_run_with_another_model_is_refused(home: Home, run: Run) -> None:
    spec = run[0].manifest.model.model_copy(update={"num_layers": 2})
    other = SignedManifest.sign(run[0].manifest.model_copy(update={"optional_model": spec}), ORGANISER)
    keep_manifest(home.run(other.manifest.run_id), other)
    target = home.root / "runs" / other.manifest.run_id / "checkpoints"
    shutil.copytree(home.root / "runs" / run[0].manifest.run_id / "checkpoints", target)
    with pytest.raises(UserError, match="does not fit"):
        load_trained(home, other.manifest.run_id)


@pytest.mark.parametrize("damage", [flip_bit, Path.unlink], ids=["damaged", "lost"])
@pytest.mark.expects_warning("was damaged; it is not used")
def test_a_damaged_or_lost_tokenizer_is_an_error_with_a_remedy(
    home: Home, run: Run, damage: Callable[[Path], object]
) -> None:
    damage(blobs_of(home.runs()[0]).path(run[0].manifest.tokenizer_blob))
    with pytest.raises(UserError, match="fetch it") as caught:
        load_trained(home, None)
    assert "\n" not in str(caught.value)
