"""`--epochs`, `--tokens` and `--days`, and the warnings of `init` about them."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import pytest

from bootstrap.creation.new_run import make_run, planned_run
from bootstrap.creation.run_length import RunLength, parse_tokens, with_automatic_length
from bootstrap.creation.run_request import RunRequest
from llm_node.cli.reports.descriptions import run_lines
from llm_node.cli.reports.estimate_report import data_warnings, short_estimate_lines
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.run.manifest import Manifest
from protocol.run.manifest_file import manifest_from_toml
from protocol.run.step_rule import StepConditions, step_settings
from tests.llm_node.cli.runner import done, refused
from tests.node.runs import write_corpus
from tests.protocol.samples import ORGANISER


@pytest.mark.parametrize(
    ("text", "tokens"),
    [("2B", 2e9), ("500M", 5e8), ("1.5G", 1.5e9), ("300k", 3e5), ("2e9", 2e9), ("1_000", 1000), ("1.1b", 1.1e9)],
)
def test_tokens_can_be_written_in_the_usual_ways(text: str, tokens: float) -> None:
    assert parse_tokens(text) == tokens


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        *(([f"--tokens={text}"], "write it like 2B") for text in ("many", "0", "-5", "1e999", "2GB", "nan", "")),
        (["--epochs=0"], "above 0"),
        (["--days=nan"], "above 0"),
        (["--epochs=2", "--days=1"], "--epochs and --days"),
        (["--epochs=2", "--set=sync.total_s=5"], "--epochs and --set"),
        (["--set=sync.total_tokens=9", "--set=sync.total_s=5"], "set one to 0"),
        (["--set=sync.total_epochs=2.0"], "only for local data"),
    ],
)
def test_a_wrong_length_is_refused_in_one_line(tmp_path: Path, arguments: list[str], reason: str) -> None:
    assert reason in refused("init", tmp_path / "run.toml", f"--home={tmp_path}", *arguments)


@pytest.mark.slow
def test_init_announces_only_the_tokens_of_the_run(tmp_path: Path) -> None:
    target, corpus = tmp_path / "run.toml", write_corpus(tmp_path / "corpus")
    shown = done(
        "init", target, f"--home={tmp_path}", "--model=1m", f"--data={corpus}", "--heldout-tokens=512", "--epochs=2"
    )
    manifest = manifest_from_toml(target.read_text())
    assert manifest.sync.total_tokens == 2 * manifest.data.train_tokens
    tokens = shown.split("Length: 2 epochs (")[1].split(")")[0]
    assert f"may train these {tokens} in" in shown
    assert "Further volunteers add little at this length: 8 small CPUs" in shown
    assert "Too much repetition" not in shown


def run_of(length: RunLength, *, train_tokens: int = 10**8) -> Manifest:
    planned = planned_run("10m")
    data = planned.data.model_copy(update={"train_tokens": train_tokens})
    return length.apply_to(planned.model_copy(update={"data": data}))


def test_only_a_default_length_may_grow(tmp_path: Path) -> None:
    request = RunRequest(
        name="default",
        organiser=ORGANISER.peer_id,
        model="1m",
        data=[str(write_corpus(tmp_path / "text"))],
        must_end=True,
        overrides={"model.vocab_size": 300},
    )
    store = BlobStore(tmp_path / "blobs")
    with patch("bootstrap.creation.new_run.default_epochs", return_value=1):
        made = make_run(request, store)
    assert made.sync.max_tokens == 4 * made.train_tokens
    assert "if peers join" in run_lines(made)[2]
    assert not make_run(replace(request, length=RunLength(epochs=1)), store).sync.max_tokens


@pytest.mark.parametrize(
    ("epochs", "source_epochs", "max_epochs"), [(0.125, 1.0, 2), (3, 1.0, 4), (1, 2.0, 2), (3, 2.0, 3), (25, 1.0, 25)]
)
def test_growth_repeats_no_source_more_than_four_times(epochs: float, source_epochs: float, max_epochs: int) -> None:
    manifest = with_automatic_length(run_of(RunLength(epochs=epochs)), source_epochs=source_epochs)
    assert manifest.sync.max_tokens == max_epochs * manifest.train_tokens


def test_days_become_rounds() -> None:
    manifest = run_of(RunLength(days=2))
    assert manifest.sync.total_s == 2 * 86_400
    assert run_lines(manifest)[2].startswith("Length: 2 days of training")


@pytest.mark.parametrize(
    ("length", "source_epochs", "warning"),
    [
        (RunLength(epochs=4), 1.0, ""),
        (RunLength(epochs=5), 1.0, "the run reads the data 5 times"),
        (
            RunLength(epochs=3),
            2.0,
            "one source 6 times, but more than 4 times help little and can overfit; use --epochs 2,",
        ),
        (RunLength(days=0.1), 1.0, ""),
        (RunLength(days=5), 1.0, "in 5 days, 8 small CPUs may read the data"),
        (RunLength(), 1.0, "in 2 days, 8 small CPUs may read the data"),
    ],
)
def test_init_warns_of_too_much_repetition(length: RunLength, source_epochs: float, warning: str) -> None:
    lines = data_warnings(run_of(length), source_epochs=source_epochs)
    assert [warning in line for line in lines if line.startswith("Too much")] == [True] * bool(warning)


@pytest.mark.parametrize(
    ("length", "warning"),
    [
        (RunLength(tokens=10**6), "8 small CPUs"),
        (RunLength(tokens=10**8), "8 small GPUs"),
        (RunLength(tokens=10**10), ""),
        (RunLength(days=0.0005), "raise --days"),
        (RunLength(), ""),
    ],
)
def test_init_warns_of_a_run_that_is_too_short_for_a_swarm(length: RunLength, warning: str) -> None:
    lines = short_estimate_lines(run_of(length))
    assert [warning in line for line in lines if line.startswith("Further volunteers")] == [True] * bool(warning)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("tokens", "length", "batch"), [(6000, 128, 1), (10**7, 1024, 2)])
def test_a_short_run_on_local_data_gets_enough_steps(tmp_path: Path, tokens: int, length: int, batch: int) -> None:
    request = RunRequest(
        name="local",
        organiser=ORGANISER.peer_id,
        model="1m",
        data=["local"],
        heldout=str(write_corpus(tmp_path / "public")),
        length=RunLength(tokens=tokens),
        overrides={"model.vocab_size": 300, "model.max_sequence_tokens": 2048},
    )
    made = make_run(request, BlobStore(tmp_path / "blobs"))
    assert (made.inner.sequence_tokens, made.inner.step_sequences) == (length, batch)
    conditions = StepConditions(tokens_per_s=1e5, run_tokens=tokens, local_sequences=6)
    assert step_settings(made, conditions).batch_sequences == 1


@pytest.mark.slow
def test_local_data_can_be_memorized(tmp_path: Path) -> None:
    corpus = str(write_corpus(tmp_path / "text"))
    request = RunRequest(
        name="local",
        organiser=ORGANISER.peer_id,
        model="1m",
        data=["local"],
        own_data=corpus,
        heldout=corpus,
        must_end=True,
        overrides={"model.vocab_size": 300},
    )
    usual = make_run(request, BlobStore(tmp_path / "blobs"))
    memorizing = make_run(replace(request, memorize=True), BlobStore(tmp_path / "blobs"))
    assert (usual.memorizes, memorizing.memorizes, memorizing.evaluation_set) == (False, True, "public-text")
    assert (usual.sync.total_epochs, memorizing.sync.total_epochs, usual.sync.total_tokens) == (4, 25, 0)


def test_a_length_that_the_manifest_cannot_hold_is_refused() -> None:
    with pytest.raises(UserError, match="--days is too large"):
        RunLength(days=1e9).apply_to(planned_run("1m"))
