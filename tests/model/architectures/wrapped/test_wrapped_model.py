"""A wrapped model computes what `transformers` computes."""

from dataclasses import replace
from itertools import accumulate
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from model.architectures.layers.linear import Linear
from model.architectures.lora import use_int8
from model.architectures.transformer import enable_activation_checkpointing
from model.architectures.wrapped.experts import has_experts
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.data.packing import pack
from model.data.shards import boundary
from model.generate import PromptCache, generate, generate_batch
from model.training.memory_estimate import MemoryEstimate
from model.training.memory_optimizations import MemoryOptimizations
from model.training.optimizer import parameter_groups
from tests.model.architectures.wrapped.families import (
    TOKENS,
    WRAPPED_FAMILIES,
    load,
    model_of,
    publish,
    run_of,
    their_loss,
    trials_in_this_process,
)
from tests.model.data.packed import as_batch, conversations, loss_of_each_alone
from tests.node.runs import Run

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module", params=WRAPPED_FAMILIES)
def pair(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> tuple[Run, Any]:
    """A run, and its pretrained model in `transformers`."""
    folder = tmp_path_factory.mktemp(request.param)
    with trials_in_this_process():
        return run_of(folder, request.param), load(folder / "model")


def gradient(model: WrappedModel) -> Tensor:
    return torch.cat([grad.flatten() for grad in torch.autograd.grad(model.loss(TOKENS), [*model.parameters()])])


def test_loss_and_gradient_are_those_of_transformers(pair: tuple[Run, Any]) -> None:
    ours, theirs = model_of(pair[0]), pair[1]
    found, expected = ours.loss(TOKENS), their_loss(theirs, TOKENS)
    assert found.item() == pytest.approx(expected.item(), abs=1e-5)
    gradients = [
        torch.autograd.grad(loss, model.get_input_embeddings().weight)[0]
        for loss, model in ((found, ours.network), (expected, theirs))
    ]
    is_mixture = any(map(has_experts, ours.modules()))  # ours has the auxiliary loss too
    torch.testing.assert_close(*gradients, atol=2e-3 if is_mixture else 1e-5, rtol=1e-3)


def test_a_batch_writes_the_same_as_single_prompts(pair: tuple[Run, Any]) -> None:
    model = model_of(pair[0])
    prompts = [TOKENS[0, :14].tolist(), TOKENS[0, 3:5].tolist(), TOKENS[0, 5:12].tolist()]
    expected = [[*generate(model, prompt, max_tokens=4, temperature=1.0, top_p=1.0)] for prompt in prompts]
    found = generate_batch(model, prompts, max_tokens=4, sampling=(1.0, 1.0), is_done=lambda text, _: text == 2)
    assert found == [*expected[:2], expected[2][:1]]
    assert model.findings.ignores_padding
    read = model.padded_reader()
    read(prompts)
    alone = torch.stack([model.reader(32)([*prompt, 7]) for prompt in prompts])
    torch.testing.assert_close(read([[7]] * 3), alone, atol=1e-4, rtol=1e-4)


def test_a_later_turn_writes_the_same_with_the_cache_of_the_earlier_one(pair: tuple[Run, Any]) -> None:
    model = model_of(pair[0])
    cache = PromptCache()
    first = TOKENS[0, :9].tolist()
    prompt = [*first, *generate(model, first, max_tokens=2, cache=cache), *TOKENS[0, 9:20].tolist()]
    assert [*generate(model, prompt, max_tokens=4, cache=cache)] == [*generate(model, prompt, max_tokens=4)]


@torch.no_grad()
def test_packed_conversations_have_the_loss_of_each_alone(pair: tuple[Run, Any]) -> None:
    chats = [TOKENS[0, :length] + number for number, length in enumerate([20, 11, 10, 9, 5, 3])]
    edge = boundary(np.dtype("<i4"))
    stored = np.array([token for tokens in chats for token in (edge, *tokens.tolist(), edge)], "<i4")
    batch = torch.from_numpy(pack(stored, 33).astype(np.int64))
    assert len(batch) == 2
    total = sum(float(their_loss(pair[1], conversation[None])) * (len(conversation) - 1) for conversation in chats)
    ours = model_of(pair[0])
    assert float(ours.loss(batch)) == pytest.approx(
        total / sum(len(conversation) - 1 for conversation in chats), abs=1e-5
    )
    assert ours.findings.keeps_apart != (ours.config.family == "lfm2"), "it needs padding"
    assert ours.findings.keeps_apart or ours.findings.runs_layer_by_layer


def test_conversations_that_share_a_row_of_qwen3_5_have_the_gradient_of_each_alone(tmp_path: Path) -> None:
    """Its linear attention works on chunks of 64 tokens."""
    ours, theirs = model_of(run_of(tmp_path, "qwen3_5")), load(tmp_path / "model")
    chats = conversations(70, 65, 64, 30, 9, 3, 2)
    batch = as_batch(chats, 150)
    assert ours.plan(batch).ids.shape == (2, 150)
    found, expected = ours.loss(batch), loss_of_each_alone(lambda ids: theirs(ids).logits, chats)
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)
    gradients = (
        torch.autograd.grad(loss, [*layers.parameters()])
        for loss, layers in ((found, torch.nn.ModuleList(ours.layers)), (expected, theirs.model.language_model.layers))
    )
    torch.testing.assert_close(*gradients, rtol=1e-3, atol=1e-5)


@torch.no_grad()
def test_generation_gives_the_tokens_of_transformers(pair: tuple[Run, Any]) -> None:
    text = TOKENS[0, :7].tolist()
    found = [*generate(model_of(pair[0]), text, max_tokens=6, temperature=0.0)]
    for _ in range(6):
        text.append(int(pair[1](torch.tensor([text])).logits[0, -1].argmax()))
    assert found == text[7:]
    assert model_of(pair[0]).findings.has_cache


def test_activation_checkpointing_keeps_less_and_gives_the_same_gradient(pair: tuple[Run, Any]) -> None:
    def saved_bytes() -> int:
        sizes: list[int] = []
        with torch.autograd.graph.saved_tensors_hooks(lambda tensor: sizes.append(tensor.nbytes), lambda _: TOKENS):
            model.loss(TOKENS)
        return sum(sizes)

    model = model_of(pair[0])
    plain, plain_bytes = gradient(model), saved_bytes()
    assert enable_activation_checkpointing(model)
    torch.testing.assert_close(gradient(model), plain)
    assert saved_bytes() < plain_bytes / 2


def test_int8_gives_a_slightly_different_gradient(pair: tuple[Run, Any]) -> None:
    model = model_of(pair[0])
    for name, parameter in model.named_parameters():
        if name.endswith(("q_norm.weight", "k_norm.weight")):
            parameter.data *= 0.5  # attention in a random Gemma 4 is so sharp that it magnifies rounding errors
    plain = gradient(model)
    use_int8(model)
    assert 1e-3 < (gradient(model) - plain).norm() / plain.norm() < 0.3


def test_adapters_train_on_a_4_bit_base(tmp_path: Path) -> None:
    plain = model_of(run_of(tmp_path, "gpt2", inner__lora_rank=4))
    small = model_of(run := run_of(tmp_path, "gpt2", inner__lora_rank=4, base_bits=4))
    assert sum(parameter.nbytes for parameter in small.parameters()) < 0.8 * sum(
        parameter.nbytes for parameter in plain.parameters()
    )
    assert small.loss(TOKENS).item() == pytest.approx(plain.loss(TOKENS).item(), rel=0.02)
    assert (
        sum(parameter.numel() for parameter in small.parameters() if parameter.requires_grad)
        == run[0].manifest.num_trained
    )


def test_routers_stay_exact_and_experts_are_left_to_adamw(tmp_path: Path) -> None:
    model = model_of(run_of(tmp_path, "qwen3_moe"))
    names: dict[Tensor, str] = {parameter: name.split(".")[-2] for name, parameter in model.named_parameters()}
    attention = {"q_proj", "k_proj", "v_proj", "o_proj"}
    assert {names[module.weight] for module in model.modules() if isinstance(module, Linear)} == attention
    assert {
        names[parameter] for parameter in parameter_groups(model, "muon", weight_decay=0.1)[0]["params"]
    } == attention


def test_the_routers_get_the_gradient_of_the_auxiliary_loss(tmp_path: Path) -> None:
    ours, theirs = model_of(run_of(tmp_path, "qwen3_moe")), load(tmp_path / "model")
    balance = theirs(TOKENS[:, :-1], output_router_logits=True).aux_loss
    losses = ours.loss(TOKENS), their_loss(theirs, TOKENS) + theirs.config.router_aux_loss_coef * balance
    routers = [network.model.layers[0].mlp.gate.weight for network in (ours.network, theirs)]
    found, expected = (torch.autograd.grad(loss, router)[0] for loss, router in zip(losses, routers, strict=True))
    torch.testing.assert_close(found, expected, atol=1e-6, rtol=1e-4)


def test_the_trial_measures_what_a_real_pass_keeps(pair: tuple[Run, Any]) -> None:
    model = model_of(pair[0])
    weights = {parameter.untyped_storage().data_ptr() for parameter in model.parameters()}
    kept: dict[int, Tensor] = {}
    with torch.autograd.graph.saved_tensors_hooks(
        lambda tensor: kept.update({tensor.untyped_storage().data_ptr(): tensor}), lambda _: TOKENS
    ):
        model.loss(TOKENS.repeat(8, 3)[:, :49])
    real_bytes = sum(tensor.untyped_storage().nbytes() for address, tensor in kept.items() if address not in weights)
    assert 0.7 < 16 * model.findings.all_layers.of_sequence(48) / real_bytes < 1.6
    estimate = MemoryEstimate(pair[0][0].manifest)
    sizes = [estimate.needed_bytes(micro_batch_size=size) for size in (100, 200)]
    assert sizes[1] - sizes[0] > 100 * model.findings.all_layers.of_sequence(16)


def peak_bytes(model: WrappedModel, tokens: Tensor, *, trains: bool) -> int:
    """The peak of torch's allocator."""
    with torch.autograd.profiler.profile(profile_memory=True) as profile, torch.set_grad_enabled(trains):
        loss = model.loss(tokens)
        if trains:
            torch.autograd.backward(loss)
    events = sorted(profile.kineto_results.events(), key=lambda event: event.start_ns())
    return int(max(accumulate(event.nbytes() for event in events)))


@pytest.mark.parametrize("family", ["gpt_oss", "bloom"])
def test_the_estimate_covers_eager_attention_on_a_long_sequence(tmp_path: Path, family: str) -> None:
    publish(tmp_path / "model", family, max_position_embeddings=1024)
    run = run_of(tmp_path, family, inner__sequence_tokens=1024, heldout_tokens=1025)
    model = model_of(run)
    assert model.network.config._attn_implementation == "eager"
    tokens = TOKENS[:1].repeat(1, 41)
    peer = MemoryEstimate(run[0].manifest)
    loss_check_bytes = replace(peer, has_bootstrap_node=True).program_bytes - 2 * peer.program_bytes
    assert 1 <= loss_check_bytes / peak_bytes(model, tokens, trains=False) < 1.5
    # A training process needs up to three times the peak, because its heap is fragmented.
    assert 1.5 <= peer.needed_bytes() / peak_bytes(model, tokens, trains=True) < 4
    enable_activation_checkpointing(model)
    assert 3 <= peer.needed_bytes(MemoryOptimizations(checkpointing=True)) / peak_bytes(model, tokens, trains=True) < 4


def test_a_common_prompt_is_computed_once_with_the_same_loss_and_gradient(pair: tuple[Run, Any]) -> None:
    chats = [torch.cat([TOKENS[0, :4], TOKENS[0, 4:7] + number]) for number in range(8)]
    edge = boundary(np.dtype("<i4"))
    stored = np.array([token for tokens in chats for token in (edge, *tokens.tolist(), edge)], "<i4")
    batch = torch.from_numpy(pack(stored, 33).astype(np.int64))
    ours = model_of(pair[0])
    ours.head_weight.requires_grad = False  # as with adapters, so that experts have no auxiliary loss
    norm = next(weight for weight in ours.layers[0].parameters() if weight.ndim == 1)
    lengths = []
    ours.network.get_input_embeddings().register_forward_hook(lambda _, ids, __: lengths.append(ids[0].numel()))
    found = ours.loss(batch)
    assert (lengths == [24]) == ours.findings.takes_tree
    assert ours.findings.takes_tree == (ours.findings.has_plain_attention and not ours.network.resets_states)
    expected = torch.stack([ours.loss(conversation[None]) for conversation in chats]).mean()
    torch.testing.assert_close(found, expected)
    torch.testing.assert_close(*(torch.autograd.grad(loss, norm)[0] for loss in (found, expected)))
