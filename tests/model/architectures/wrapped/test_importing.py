"""The weights of a wrapped model are read layer by layer, and only from its own files."""

import shutil
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file, save_file

from model.training.weight_files import stored_tensors
from protocol.errors import UserError
from tests.model.architectures.wrapped.families import load, publish, run_of


@pytest.mark.slow
def test_an_adapter_beside_the_weights_is_not_loaded(tmp_path: Path) -> None:
    """Its weights are a link to a file outside the folder."""
    from peft import LoraConfig, get_peft_model

    folder = publish(tmp_path / "model", "gpt2")
    expected = run_of(tmp_path, "gpt2")[0].manifest.initial_state.files
    adapted = get_peft_model(load(folder), LoraConfig(target_modules=["c_attn"], fan_in_fan_out=True))
    adapted.save_pretrained(str(tmp_path / "private"))
    (tmp_path / "private" / "adapter_config.json").rename(folder / "adapter_config.json")
    (folder / "adapter_model.safetensors").symlink_to(tmp_path / "private" / "adapter_model.safetensors")
    shutil.rmtree(tmp_path / "blobs")
    assert run_of(tmp_path, "gpt2")[0].manifest.initial_state.files == expected


@pytest.mark.slow
def test_each_layer_gets_a_file_with_its_experts_in_order(tmp_path: Path) -> None:
    theirs = load(publish(tmp_path / "model", "qwen3_moe", num_experts=12))
    signed, store = run_of(tmp_path, "qwen3_moe", inner__lora_rank=2)
    for number, file in enumerate(signed.manifest.initial_state.files[2:-1]):
        expected = dict(theirs.model.layers[number].named_parameters(f"network.model.layers.{number}"))
        torch.testing.assert_close(stored_tensors(store, file), expected, atol=0, rtol=0, check_dtype=False)


@pytest.mark.parametrize("lost", ["model.norm.weight", "model.layers.1.mlp.experts.3.down_proj.weight"])
def test_a_missing_weight_is_refused(tmp_path: Path, lost: str) -> None:
    path = publish(tmp_path / "model", "qwen3_moe") / "model.safetensors"
    save_file({name: tensor.clone() for name, tensor in load_file(path).items() if name != lost}, path)
    with pytest.raises(UserError, match="download the model again"):
        run_of(tmp_path, "qwen3_moe")
