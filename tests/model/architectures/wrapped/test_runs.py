"""Runs of wrapped models, from `init` to `export`."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from llm_node.doctor.machine import check_memory
from llm_node.results.export import export_model, why_no_gguf
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import Sampling, TrainedModel, load_trained
from model.architectures.wrapped.wrapped_model import WrappedModel
from node.storage.home import Home
from protocol.errors import UserError
from tests.bootstrap.stories import STEP_S, story, swarm_of
from tests.families.table import FAMILIES
from tests.llm_node.results.exports import checked, started
from tests.model.architectures.wrapped.families import WRAPPED_FAMILIES, load, publish, run_of
from tests.net.swarm import RealSwarm
from tests.node.learners.cluster.clusters import learner_on
from tests.node.peer.outcomes import assert_one_model
from tests.node.runs import Run
from tests.protocol.samples import virtual

PROMPT = list(range(40, 60))


async def trained_by_two(run: Run, folder: Path) -> TrainedModel:
    """Two peers train and average for three rounds. Returns the model that the bootstrap node has approved."""
    swarm = swarm_of(run, folder, total_rounds=3)
    async with swarm.organiser(), story() as tasks:
        swarm.start(tasks, "a", "b", step_s=STEP_S)
    assert_one_model(swarm, "a", "b")
    assert swarm.summaries["a"].exchanges_ok
    trained = load_trained(Home.at(swarm.folder("organiser")), None)
    assert swarm.summaries["a"].is_approved
    after = swarm.summaries["a"].heldout_loss_end
    assert after is not None
    assert after < learner_on(None, run).evaluate() - 0.02
    return trained


@torch.no_grad()
def assert_same_logits(trained: TrainedModel, theirs: Any) -> None:
    assert isinstance(trained.model, WrappedModel)
    expected = theirs(input_ids=torch.tensor([PROMPT])).logits[0, -1]
    torch.testing.assert_close(trained.model.reader(len(PROMPT))(PROMPT), expected, atol=1e-4, rtol=1e-4)


@pytest.mark.slow
@pytest.mark.parametrize("family", WRAPPED_FAMILIES)
@virtual
async def test_two_peers_lower_the_loss_and_the_export_has_their_logits(tmp_path: Path, family: str) -> None:
    trained = await trained_by_two(run_of(tmp_path, family), tmp_path)
    exported = checked(trained, tmp_path / "exported").exported
    for ours in (trained, exported):
        assert_same_logits(ours, load(tmp_path / "exported"))
    assert "".join(trained.sample("def", Sampling(max_tokens=20, temperature=1.0)))
    before, after = (load_file(tmp_path / name / "model.safetensors") for name in ("model", "exported"))
    assert {name: tensor.shape for name, tensor in after.items()} == {
        name: tensor.shape for name, tensor in before.items()
    }
    other_parts = [name for name in before if "vis" in name or "projector" in name]
    assert bool(other_parts) == bool(FAMILIES[family].other_parts)
    assert all(torch.equal(before[name], after[name]) for name in other_parts)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3_5", "qwen3_vl", "gemma3", "qwen3_moe", "gpt2"])
@virtual
async def test_adapters_give_the_same_logits_in_peft_and_merged(tmp_path: Path, family: str) -> None:
    from peft import PeftModel

    trained = await trained_by_two(run_of(tmp_path, family, inner__lora_rank=4, inner__lr=0.01), tmp_path)
    export_model(trained, tmp_path / "merged", ExportOptions())
    export_model(trained, tmp_path / "adapters", ExportOptions(adapter=True, base=str(tmp_path / "model")))
    assert_same_logits(trained, load(tmp_path / "merged"))
    assert_same_logits(trained, PeftModel.from_pretrained(load(tmp_path / "model"), tmp_path / "adapters"))


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3_5", "qwen3_moe"])
@virtual
async def test_a_run_from_scratch_needs_no_weights_and_exports_the_text_part(tmp_path: Path, family: str) -> None:
    (publish(tmp_path / "model", family) / "model.safetensors").unlink()
    run = run_of(tmp_path, family, from_scratch=True, inner__optimizer="muon")
    assert not run[0].manifest.is_fine_tuning
    trained = await trained_by_two(run, tmp_path)
    exported = checked(trained, tmp_path / "exported").exported
    for ours in (trained, exported):
        assert_same_logits(ours, load(tmp_path / "exported"))


@pytest.mark.slow
@virtual
async def test_weights_that_transformers_ignores_are_exported_too(tmp_path: Path) -> None:
    path = publish(tmp_path / "model", "qwen3_5") / "model.safetensors"
    extra = torch.randn(4, 4)
    save_file(load_file(path) | {"mtp.fc.weight": extra}, path, metadata={"format": "pt"})
    trained = await trained_by_two(run_of(tmp_path, "qwen3_5"), tmp_path)
    export_model(trained, tmp_path / "exported", ExportOptions())
    assert torch.equal(load_file(tmp_path / "exported" / "model.safetensors")["mtp.fc.weight"], extra)


@pytest.mark.slow
def test_a_family_without_a_row_for_gguf_names_the_converter(tmp_path: Path) -> None:
    trained = started(tmp_path, model=str(publish(tmp_path / "model", "phi")))
    assert why_no_gguf(trained) == "no GGUF can be written for phi"
    with pytest.raises(UserError, match=r"no GGUF can be written for phi; run .* convert_hf_to_gguf\.py"):
        export_model(trained, tmp_path / "gguf", ExportOptions(format="gguf"))
    assert not (tmp_path / "gguf").exists()


@pytest.mark.slow
def test_a_text_part_without_a_causal_class_cannot_begin_from_scratch(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="without its vision part, which --from-scratch does not make"):
        run_of(tmp_path, "qwen3_vl", from_scratch=True)


@pytest.mark.net
@pytest.mark.very_slow
def test_real_processes_fine_tune_distilgpt2(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This downloads the model. The length is 16 steps, because a busy machine takes hardly any in a given time."""
    monkeypatch.delenv("HF_HUB_OFFLINE")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    settings = {"inner.sequence_tokens": 64, "inner.step_sequences": 2, "inner.warmup_steps": 2}
    settings |= {"sync.total_tokens": 16 * 2 * 64, "sync.planned_round_s": 20}
    with RealSwarm(tmp_path, settings, model="distilbert/distilgpt2") as swarm:
        link = swarm.bootstrap().link
        peers = [swarm.join(name, f"--peer={link}") for name in ("a", "b")]
        summaries = [peer.wait_for("summary") for peer in peers]
        done = swarm.command("export", str(tmp_path / "exported"), f"--home={peers[0].home}")
        assert done.returncode == 0, done.stderr
    assert all(
        summary["agreed"] and summary["heldout_loss_end"] < summary["heldout_loss_start"] - 0.1 for summary in summaries
    )
    assert_same_logits(load_trained(Home.at(peers[0].home), None), load(tmp_path / "exported"))


def test_stages_are_refused_with_the_reason(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="cannot run its layers on different peers; leave out --stages"):
        run_of(tmp_path, "phi3", pipeline__stages=2)


def test_doctor_prints_the_command_that_upgrades_transformers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    manifest = run_of(tmp_path, "phi3")[0].manifest
    assert manifest.transformers
    assert check_memory(manifest, devices=["cpu"], is_peer_running=False).check == "memory"
    monkeypatch.setattr("model.architectures.wrapped.trial.VERSION_LIMIT", "99.2")
    newer = manifest.model_copy(
        update={"optional_transformers": manifest.transformers.model_copy(update={"version": "99.1"})}
    )
    finding = check_memory(newer, devices=["cpu"], is_peer_running=False)
    assert finding.level == "failure"
    assert "transformers>=99.1,<99.2" in finding.remedy


def test_missing_weights_are_not_replaced_by_random_ones(tmp_path: Path) -> None:
    path = publish(tmp_path / "model", "phi3") / "model.safetensors"
    save_file(
        {name: tensor for name, tensor in load_file(path).items() if "1.mlp" not in name},
        path,
        metadata={"format": "pt"},
    )
    with pytest.raises(UserError, match=r"has no weights for model\.layers\.1\.mlp"):
        run_of(tmp_path, "phi3")


@pytest.mark.parametrize(
    ("settings", "problem"),
    [
        ({"model_type": "t5"}, "no causal language model of this type"),
        ({"model_type": "bert", "num_hidden_layers": 1}, "its tokens see the tokens after them"),
        (
            {"model_type": "mine", "auto_map": {"AutoConfig": "mine.Config"}},
            "code of its own, which llm-node never runs",
        ),
        ({"model_type": "gpt_oss", "quantization_config": {"quant_method": "gptq"}}, "is quantized in a format"),
        ({"model_type": "phi3", "hidden_size": "wide"}, "its config.json is wrong"),
    ],
)
def test_a_model_that_cannot_be_trained_is_refused_in_one_line(
    tmp_path: Path, settings: dict[str, Any], problem: str
) -> None:
    (tmp_path / "model").mkdir()
    (tmp_path / "model" / "config.json").write_text(json.dumps(settings))
    with pytest.raises(UserError, match=problem) as error:
        run_of(tmp_path, "")
    assert "\n" not in str(error.value)
