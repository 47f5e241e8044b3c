"""The loss that is printed is the loss that `transformers` and `peft` get from the written files."""

import errno
import json
import math
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from llm_node.results import export_check
from llm_node.results.export import export_model
from llm_node.results.export_check import ExportCheck, export_and_check, read_export
from llm_node.results.export_options import ExportOptions
from llm_node.results.objective_loss import mean_loss
from llm_node.results.trained_model import TrainedModel
from model.data.tokenizer import Tokenizer
from model.formats.huggingface_export import kept_files
from model.formats.pretrained_files import PretrainedFiles, json_file
from protocol.errors import DataError
from tests.llm_node.results.exports import checked, loss_with_code_of_card, started
from tests.model.architectures.wrapped.families import publish, trials_in_this_process
from tests.model.formats.reference_models import DATA

PROMPT = list(range(40, 60))
DISK_FULL = OSError(errno.ENOSPC, "No space left on device")


@pytest.fixture(autouse=True)
def _quick_trials() -> Any:
    with trials_in_this_process():
        yield


def tuned(folder: Path, family: str, *, rank: int = 2, **changes: Any) -> TrainedModel:
    """A fine-tune of a model that was published in bf16."""
    source = publish(folder / "source", family, dtype="bfloat16")
    return started(folder, model=str(source), rank=rank, noise=0.05, heldout_tokens=128, **changes)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen2", "qwen3_5", "gemma3", "mistral3", "qwen3_moe", "gpt2"])
@pytest.mark.parametrize("bits", [16, 4])
def test_the_code_of_each_card_gives_the_printed_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, family: str, bits: int
) -> None:
    monkeypatch.setattr("bitsandbytes.nn.modules.has_avx512bf16", lambda: False)  # that kernel rounds to bf16
    trained = tuned(tmp_path, family, base_bits=bits)
    for name in ("merged", "adapters"):
        check = checked(trained, tmp_path / name, adapter=name == "adapters")
        assert check.loss == pytest.approx(check.trained_loss, abs=1e-5)
        assert check.loss == pytest.approx(loss_with_code_of_card(tmp_path / name, check), abs=1e-5)
        assert f"Held-out loss of the export: {check.loss:.3f}." in (tmp_path / name / "README.md").read_text()


@pytest.mark.slow
@pytest.mark.parametrize("family", ["llama", "gemma3", "qwen3_moe", "gpt2"])
def test_a_gguf_file_is_read_back_with_the_error_of_its_type(tmp_path: Path, family: str) -> None:
    source = publish(tmp_path / "source", family)
    trained = started(tmp_path, model=str(source), noise=0.05, heldout_tokens=128)
    expected = trained.model.reader(len(PROMPT))(PROMPT)

    def error(**options: Any) -> float:
        exported = checked(trained, tmp_path / "out", format="gguf", force=True, **options).exported
        return float((exported.model.reader(len(PROMPT))(PROMPT) - expected).norm() / expected.norm())

    assert error() < 1e-5 < error(dtype="bfloat16") < error(quantize="q8_0") < error(quantize="q4_0") < 0.5


@pytest.fixture
def fragile(tmp_path: Path) -> TrainedModel:
    """Rounding erases its training, because that is added to large frozen weights whose effects cancel each other."""
    trained = tuned(tmp_path, "qwen2")
    mlp: Any = trained.model.layers[-1].mlp
    for layer in (mlp.gate_proj, mlp.up_proj):  # the two halves of the hidden units become equal
        layer.weight.data = layer.weight[:32].repeat(2, 1)
        layer.lora_B.data = layer.lora_B[:32].repeat(2, 1)
    mlp.down_proj.weight.data = torch.tensor([512.0] * 32 + [-512.0] * 32).repeat(64, 1).bfloat16()
    adapter = [mlp.down_proj.lora_A, mlp.down_proj.lora_B]
    for matrix in adapter:
        matrix.requires_grad_().data = matrix.data.clone()
    optimizer = torch.optim.Adam(adapter, lr=0.02)
    (batch,) = checked(trained, tmp_path / "untrained").batches
    for _ in range(15):
        optimizer.zero_grad()
        torch.autograd.backward(trained.model.loss(batch))
        optimizer.step()
    return trained


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("options", "remedy"),
    [({"dtype": "bfloat16"}, "--dtype float32"), ({"format": "gguf", "quantize": "q4_0"}, "--quantize q8_0")],
)
def test_a_worse_export_gets_a_warning_with_the_remedy(
    fragile: TrainedModel, tmp_path: Path, options: dict[str, Any], remedy: str
) -> None:
    lines: list[str] = []
    export_and_check(fragile, tmp_path / "out", ExportOptions(**options), say=lines.append)
    assert lines[-1].startswith("warning: The export is worse")
    assert remedy in lines[-1]


def test_the_default_keeps_merged_adapters_that_rounding_would_erase(fragile: TrainedModel, tmp_path: Path) -> None:
    check = checked(fragile, tmp_path / "out", may_round=True)
    assert check.is_float32
    assert not check.is_worse


def test_the_dtype_of_each_part_is_replaced() -> None:
    source = PretrainedFiles({"config.json": json_file({"text_config": {"dtype": "bfloat16"}})})
    written = json.loads(kept_files(source, tokenizer=Tokenizer(DATA), dtype="float32")["config.json"])
    assert written == {"torch_dtype": "float32", "text_config": {"dtype": "float32"}}


def test_a_warning_has_no_terminal_commands(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(export_check, "read_export", Mock(side_effect=DataError("a\x1b[2J\nb")))
    lines: list[str] = []
    export_and_check(tuned(tmp_path, "qwen2"), tmp_path / "out", ExportOptions(), say=lines.append)
    assert lines[-1].endswith("a·[2J·b.")


def test_transformers_loads_changes_that_bfloat16_would_erase(tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    trained = started(tmp_path, model=str(publish(tmp_path / "source", "qwen2", dtype="bfloat16")), noise=1e-5)
    export_model(trained, tmp_path / "out", ExportOptions())
    theirs = AutoModelForCausalLM.from_pretrained(tmp_path / "out")
    torch.testing.assert_close(dict(theirs.named_parameters()), dict(trained.model.named_parameters()), rtol=0, atol=0)


@pytest.mark.parametrize("adapter", [False, True])
def test_the_weights_come_from_the_disk(tmp_path: Path, adapter: bool) -> None:
    trained = tuned(tmp_path, "qwen2")
    options = ExportOptions(adapter=adapter)
    export_model(trained, tmp_path / "out", options)
    (path,) = (tmp_path / "out").glob("*.safetensors")
    path.write_bytes(path.read_bytes()[:-128] + bytes(128))
    damaged = read_export(trained, tmp_path / "out", options)
    intact_logits, damaged_logits = (loaded.model.reader(len(PROMPT))(PROMPT) for loaded in (trained, damaged))
    assert not torch.allclose(intact_logits, damaged_logits, atol=1e-4)


def test_the_trained_weights_are_measured_again_unless_the_export_has_the_loss_of_the_peer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trained = tuned(tmp_path, "qwen2")
    loss = checked(trained, tmp_path / "first").trained_loss
    monkeypatch.setattr(export_check, "mean_loss", measuring := Mock(wraps=mean_loss))
    for num_measurements, peer_loss in enumerate([loss, loss - 0.001, math.nan]):
        folder = tmp_path / f"out-{num_measurements}"
        _, check = export_and_check(trained, folder, ExportOptions(), say=print, peer_loss=peer_loss)
        assert check
        assert check.trained_loss == pytest.approx(loss, abs=1e-6)
        assert measuring.call_count == num_measurements


def test_a_slow_machine_measures_both_models_on_the_first_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(export_check, "MEASURING_S", 0.0)
    monkeypatch.setattr("llm_node.results.evaluation._BATCH_TOKENS", 32)
    check = checked(tuned(tmp_path, "qwen2"), tmp_path / "out")
    assert check.loss_line.endswith("(on the first 32 tokens)")
    assert check.loss == pytest.approx(check.trained_loss, abs=1e-5)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("error", [KeyboardInterrupt(), DISK_FULL, MemoryError(), RuntimeError("DefaultCPUAllocator")])
def test_an_export_that_was_not_measured_is_kept_and_claims_no_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    monkeypatch.setattr(export_check, "write_safetensors", Mock(side_effect=error))
    lines: list[str] = []
    names, check = export_and_check(
        tuned(tmp_path, "qwen2"), tmp_path / "out", ExportOptions(format="gguf", quantize="q4_0"), say=lines.append
    )
    assert check is None
    assert lines[-1].startswith("warning: The export is complete, but it was not measured")
    assert "q4_0 may have erased" in lines[-1]
    assert len([*(tmp_path / "out").iterdir()]) == len(names) + 1, "only the export's record is hidden"
    assert "loss" not in (tmp_path / "out" / "README.md").read_text()


def test_a_worse_export_in_float32_is_not_blamed_on_rounding(
    fragile: TrainedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(ExportCheck, "is_worse", True)
    lines: list[str] = []
    export_and_check(fragile, tmp_path / "out", ExportOptions(), say=lines.append)
    assert "check the disk" in lines[-1]
