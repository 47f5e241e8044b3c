"""Adapters give the same results as in peft, also with frozen weights of few bits."""

from pathlib import Path

import pytest
import torch

from model.architectures.initial_weights import initialise
from model.architectures.lora import adapters_of, add_adapters, use_int8
from model.architectures.transformer import Transformer
from model.formats.huggingface import read_config
from model.formats.merged_weights import merged_weights
from model.formats.peft_adapters import AdapterBase, export_adapters
from tests.model.formats.reference_models import TOKENS, difference, loaded, published
from tests.model.shapes import quantize_frozen


def is_adapted(name: str) -> bool:
    return name.endswith("_proj.weight")


@pytest.mark.slow
def test_adapters_change_the_model_as_in_peft(tmp_path: Path) -> None:
    import peft

    theirs = published(tmp_path, "qwen2")
    config = read_config(tmp_path)
    ours = loaded(tmp_path, config)
    add_adapters(ours, rank=4)
    initialise(ours, seed=1)
    assert difference(ours, theirs) < 1e-4, "new adapters change nothing"
    before = {name: parameter.clone() for name, parameter in ours.named_parameters()}
    ours.loss(TOKENS).backward()  # type: ignore[no-untyped-call]
    with torch.no_grad():
        for parameter in ours.parameters():
            if parameter.grad is not None:
                parameter.sub_(parameter.grad)
    changed = {name for name, parameter in ours.named_parameters() if not torch.equal(parameter, before[name])}
    assert changed == {name for name in before if name.endswith("lora_B")}

    (tmp_path / "adapters").mkdir()
    export_adapters(tmp_path / "adapters", adapters_of(ours), base=AdapterBase(str(tmp_path)), files={})
    adapted = peft.PeftModel.from_pretrained(theirs, tmp_path / "adapters")
    assert difference(ours, adapted) < 1e-4
    merged = Transformer(config)
    merged.load_state_dict(merged_state(ours))
    with torch.no_grad():
        assert float((merged.logits(TOKENS) - ours.logits(TOKENS)).abs().max()) < 1e-4


@pytest.mark.parametrize(("bits", "error"), [(16, 0.002), (4, 0.1)])
def test_frozen_weights_with_few_bits_are_used_as_if_they_had_32(tmp_path: Path, bits: int, error: float) -> None:
    published(tmp_path, "qwen2")
    config = read_config(tmp_path)
    original = loaded(tmp_path, config).state_dict()
    model, reference = Transformer(config), Transformer(config)
    weights = {name: weight.bfloat16() if is_adapted(name) else weight for name, weight in original.items()}
    model.load_state_dict(weights, assign=True)
    add_adapters(model, rank=4)
    quantize_frozen(model, bits)
    found = merged_state(model)
    for name in filter(is_adapted, original):
        assert float((found[name] - original[name]).norm() / original[name].norm()) < error
    reference.load_state_dict(found)
    add_adapters(reference, rank=4)
    gradients = []
    for network in (model, reference):
        initialise(network, seed=1)
        network.loss(TOKENS).backward()  # type: ignore[no-untyped-call]
        gradients.append(torch.cat([p.grad.flatten() for p in network.parameters() if p.grad is not None]))
    assert torch.equal(*gradients)
    use_int8(model)
    model.zero_grad()
    model.loss(TOKENS).backward()  # type: ignore[no-untyped-call]
    in_int8 = torch.cat([p.grad.flatten() for p in model.parameters() if p.grad is not None])
    assert (in_int8 - gradients[0]).norm() < 0.1 * gradients[0].norm()


def merged_state(model: Transformer) -> dict[str, torch.Tensor]:
    return {name: tensor.convert(name, "float32").whole() for name, tensor in merged_weights(model).items()}
