"""An export has the 16 bits of its base only if a measurement shows that they lose nothing."""

import errno
import math
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file

from llm_node.results import export_check, rounding_check
from llm_node.results.exact_match import OUT_OF_TIME
from llm_node.results.export_check import export_and_check, read_export
from llm_node.results.export_options import ExportOptions
from llm_node.results.objective_loss import objective_batches, objective_losses
from llm_node.results.rounding_check import NeedsFloat32Error, check_same_loss
from llm_node.results.scores import AnswerScore, Prediction
from llm_node.results.trained_model import TrainedModel
from tests.llm_node.cli.runner import done
from tests.llm_node.results.exports import checked, loss_with_code_of_card, started
from tests.model.architectures.wrapped.families import publish, trials_in_this_process
from tests.model.training.pairs import DPO, chat_model, polite_pairs, write_pairs


@pytest.fixture(scope="module", autouse=True)
def _quick_trials() -> Iterator[None]:
    with trials_in_this_process():
        yield


def tuned(folder: Path, family: str = "qwen2", dtype: Any = "bfloat16") -> TrainedModel:
    source = publish(folder / "source", family, dtype=dtype)
    return started(folder, model=str(source), rank=2, noise=0.01, heldout_tokens=128)


@pytest.fixture(scope="module")
def trained(tmp_path_factory: pytest.TempPathFactory, _quick_trials: None) -> TrainedModel:
    return tuned(tmp_path_factory.mktemp("run"))


def dtype_in(folder: Path) -> torch.dtype:
    (dtype,) = {tensor.dtype for tensor in load_file(folder / "model.safetensors").values()}
    assert isinstance(dtype, torch.dtype)
    return dtype


def output_of(trained: TrainedModel, folder: Path, **options: Any) -> str:
    lines: list[str] = []
    export_and_check(trained, folder, ExportOptions(may_round=True, **options), say=lines.append)
    assert not [*folder.parent.rglob(".llm-node-partial-*")]
    return "\n".join(lines)


def score(answers: str) -> AnswerScore:
    """Each `y` is a correct answer."""
    predictions = [Prediction(question=Mock(answer="y"), answer=answer) for answer in answers]
    return AnswerScore(predictions=predictions, skipped={OUT_OF_TIME: 1})


@pytest.mark.slow
@pytest.mark.parametrize(("family", "dtype"), [("qwen2", "bfloat16"), ("qwen2", "float16"), ("qwen3_moe", "bfloat16")])
def test_transformers_gets_the_trained_loss_from_the_16_bits_of_the_base(
    tmp_path: Path, family: str, dtype: str
) -> None:
    check = checked(tuned(tmp_path, family, dtype), tmp_path / "out", may_round=True)
    assert dtype_in(tmp_path / "out") == getattr(torch, dtype)
    assert loss_with_code_of_card(tmp_path / "out", check) == pytest.approx(check.trained_loss, abs=0.002)
    assert f"loss of the export: {check.loss:.3f}." in (tmp_path / "out" / "README.md").read_text()


@pytest.mark.slow_after(1)
def test_the_command_says_its_choice_and_never_rounds_an_export_in_float32_unasked(
    trained: TrainedModel, tmp_path: Path
) -> None:
    assert trained.run_folder
    command = "export", tmp_path / "out", "--device=cpu", f"--home={trained.run_folder.parents[1]}"
    for options, dtype, said in [
        ([], torch.bfloat16, "has bfloat16 like its base"),
        ([], torch.bfloat16, "has bfloat16 like its base"),
        (["--dtype=float32"], torch.float32, "Wrote"),
        ([], torch.float32, "float32, because it replaces an export in float32"),
        (["--force"], torch.bfloat16, "has bfloat16 like its base"),
    ]:
        assert said in done(*command, *options)
        assert dtype_in(tmp_path / "out") == dtype


@pytest.mark.parametrize(("before", "after"), [(0.95, 0.953), (0.95, 0.947), (0.002, 0.003), (1.0, math.nan)])
def test_a_changed_loss_needs_float32(before: float, after: float) -> None:
    with pytest.raises(NeedsFloat32Error, match="change its loss"):
        check_same_loss(after, trained=before)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("rounded", "exact", "said"),
    [
        ("ynn", "yyn", "float32, because 16 bits lower its score by 1 of 3"),
        ("yn", "yny", "has bfloat16"),
        ("", "y", "float32, because this machine is too slow"),
        ("n", "", "float32, because this machine is too slow"),
    ],
)
def test_the_scores_are_compared_on_the_same_questions(
    trained: TrainedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rounded: str, exact: str, said: str
) -> None:
    monkeypatch.setattr(
        rounding_check, "quick_score", lambda it: score(exact if it.model is trained.model else rounded)
    )
    assert said in output_of(trained, tmp_path / "out")
    assert (dtype_in(tmp_path / "out") == torch.float32) == ("float32" in said)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("error", [KeyboardInterrupt(), OSError(errno.ENOSPC, "No space left on device")])
def test_16_bits_that_were_not_measured_are_not_kept(
    trained: TrainedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    monkeypatch.setattr(export_check, "read_export", reading := Mock(side_effect=error))
    assert "float32, because 16 bits were not measured" in output_of(trained, tmp_path / "out")
    assert dtype_in(tmp_path / "out") == torch.float32
    assert reading.call_count == (1 if isinstance(error, KeyboardInterrupt) else 2)


@pytest.mark.slow_after(1)
def test_weights_that_overflow_in_float16_get_float32(tmp_path: Path) -> None:
    trained = tuned(tmp_path, dtype="float16")
    mlp: Any = trained.model.layers[0].mlp
    mlp.up_proj.lora_B.data = 1e10 * mlp.up_proj.lora_B
    assert "float32, because it has values that are too large" in output_of(trained, tmp_path / "out")


@pytest.mark.slow
def test_with_dpo_the_loss_of_the_chosen_answers_must_hold_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    data = [str(write_pairs(tmp_path / "pairs.jsonl", polite_pairs(60)))]
    base = chat_model(tmp_path / "base")
    trained = started(tmp_path, model=str(base), noise=0.05, data=data, heldout_tokens=0, settings=DPO)

    def damaged(*arguments: Any, **options: Any) -> TrainedModel:
        exported = read_export(*arguments, **options)
        for weight in exported.model.parameters():
            weight.data = 3 * weight.data
        return exported

    same = objective_losses(trained, objective_batches(trained))
    monkeypatch.setattr(export_check, "objective_losses", lambda *_, **__: same)
    monkeypatch.setattr(export_check, "smaller_dtype", lambda *_: "float16")
    monkeypatch.setattr(export_check, "check_same_score", Mock())
    assert "has float16" in output_of(trained, tmp_path / "intact")
    monkeypatch.setattr(export_check, "read_export", damaged)
    assert "float32, because 16 bits change its loss on the chosen answers" in output_of(trained, tmp_path / "out")


def test_a_run_on_local_data_is_not_rounded(
    trained: TrainedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(type(trained.manifest), "has_local_data", True)
    assert "float32, because the run has trained on local data" in output_of(trained, tmp_path / "out")
