"""`transformers` reads only the weights in a model's folder."""

from pathlib import Path

from model.formats.wrapped_import import published_files, read_spec
from tests.model.architectures.wrapped.families import load, publish


def test_an_adapter_beside_the_weights_is_not_loaded(tmp_path: Path) -> None:
    """Its weights are a link to a file outside the folder."""
    from peft import LoraConfig, get_peft_model

    folder = publish(tmp_path / "model", "gpt2")
    spec = read_spec(folder)
    expected = list(published_files(folder, spec, in_16_bits=False))
    adapted = get_peft_model(load(folder), LoraConfig(target_modules=["c_attn"], fan_in_fan_out=True))
    adapted.save_pretrained(str(tmp_path / "private"))
    (tmp_path / "private" / "adapter_config.json").rename(folder / "adapter_config.json")
    (folder / "adapter_model.safetensors").symlink_to(tmp_path / "private" / "adapter_model.safetensors")
    assert list(published_files(folder, spec, in_16_bits=False)) == expected
