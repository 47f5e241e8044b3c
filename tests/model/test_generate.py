"""Sampling tokens from a model."""

from typing import Any

import pytest
import torch

from kernels.sampling import TokenChoice
from model.architectures.transformer import Transformer
from model.generate import PromptCache, generate, generate_batch
from protocol.errors import DataError
from tests.model.shapes import sensitive_model, small_config, small_model


def pass_sizes(model: Transformer) -> list[int]:
    """A list that gets the number of tokens of each forward pass."""
    sizes: list[int] = []
    model.layers[0].register_forward_pre_hook(lambda _, inputs: sizes.append(inputs[0].shape[1]))
    return sizes


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_greedy_generation_takes_the_most_likely_token_each_time(dtype: torch.dtype) -> None:
    model, text = small_model(), [5, 9, 77]
    model.model.embed_tokens.to(dtype)  # also the output head; frozen weights have 16 bits
    got = list(generate(model, text, max_tokens=12, temperature=0))
    for _ in range(12):
        with torch.no_grad():
            text = [*text, int(model.logits(torch.tensor([text]))[0, -1].argmax())]
    assert got == text[3:]


def test_the_same_seed_gives_the_same_text() -> None:
    model = small_model()
    first = list(generate(model, [1], max_tokens=20, seed=3))
    assert first == list(generate(model, [1], max_tokens=20, seed=3))
    assert first != list(generate(model, [1], max_tokens=20, seed=4))


@pytest.mark.parametrize("settings", [{"temperature": 1.0, "top_p": 1e-6}, {"temperature": 1e-300}])
def test_with_a_very_small_top_p_or_temperature_generation_is_greedy(settings: dict[str, Any]) -> None:
    model = small_model()
    greedy = list(generate(model, [1, 2], max_tokens=8, temperature=0))
    assert list(generate(model, [1, 2], max_tokens=8, **settings)) == greedy


def test_top_p_samples_exactly_the_likeliest_tokens_that_reach_it(monkeypatch: pytest.MonkeyPatch) -> None:
    model = small_model()
    probabilities = torch.full([300], 0.1 / 296)
    probabilities[[200, 7, 90, 3]] = torch.tensor([0.4, 0.25, 0.2, 0.05])
    monkeypatch.setattr(model, "reader", lambda max_tokens: lambda tokens: probabilities.log())
    assert {*generate(model, [1], max_tokens=100, temperature=1.0, top_p=0.8)} == {200, 7, 90}


@pytest.mark.parametrize("window", [0, 3])
def test_a_later_turn_reads_only_its_new_tokens_and_writes_the_same(window: int) -> None:
    model = sensitive_model(window=window)
    cache = PromptCache()
    prompt = [5, 9, 7, *generate(model, [5, 9, 7], max_tokens=4, cache=cache), 1, 2]
    expected = [*generate(model, prompt, max_tokens=4)]
    sizes = pass_sizes(model)
    assert [*generate(model, prompt, max_tokens=4, cache=cache)] == expected
    assert sizes == [3, 1, 1, 1]


@pytest.mark.parametrize("prompt", [[5, 9, 7], [5, 8, 7, 1], [5, 9, 7, *range(40)]], ids=["same", "changed", "long"])
def test_a_prompt_that_does_not_fit_the_cache_is_read_again(prompt: list[int]) -> None:
    model = sensitive_model()
    cache = PromptCache()
    next(generate(model, [5, 9, 7], max_tokens=1, cache=cache))
    assert [*generate(model, prompt, max_tokens=4, cache=cache)] == [*generate(model, prompt, max_tokens=4)]


def test_after_an_interrupted_pass_the_whole_prompt_is_read_again() -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    model = sensitive_model()
    cache = PromptCache()
    next(generate(model, [5, 9, 7], max_tokens=1, cache=cache))
    with model.layers[-1].register_forward_hook(interrupt), pytest.raises(KeyboardInterrupt):
        next(generate(model, [5, 9, 7, 1], max_tokens=1, cache=cache))
    sizes = pass_sizes(model)
    next(generate(model, [5, 9, 7, 1], max_tokens=1, cache=cache))
    assert sizes == [4]


def test_beyond_the_context_length_generation_continues_from_the_last_half() -> None:
    config = small_config(context=16)
    model = small_model(config)
    prompt = [i % 300 for i in range(40)]
    got = list(generate(model, prompt, max_tokens=50, temperature=0))
    assert len(got) == 50
    with torch.no_grad():
        assert got[0] == int(model.logits(torch.tensor([prompt[-16:]]))[0, -1].argmax())
        text = [*prompt, got[0]]
        assert got[1] == int(model.logits(torch.tensor([text[-8:]]))[0, -1].argmax())


@pytest.mark.parametrize(
    ("prompt", "settings"),
    [([], {}), ([300], {}), ([-1], {}), ([1], {"temperature": -0.1}), ([1], {"top_p": 0.0}), ([1], {"top_p": 1.1})],
)
def test_invalid_settings_are_refused_before_generation_starts(prompt: list[int], settings: dict[str, Any]) -> None:
    with pytest.raises(DataError):
        generate(small_model(), prompt, max_tokens=1, **settings)


@pytest.mark.parametrize(("window", "context"), [(0, 64), (3, 64), (0, 16)])
def test_a_batch_writes_the_same_as_single_prompts(monkeypatch: pytest.MonkeyPatch, window: int, context: int) -> None:
    monkeypatch.setattr("model.generate._PREFILL_TOKENS", 4)
    model = sensitive_model(context=context, window=window)
    prompts = [[5, 9, 7, 1, 2, 3, 4, 6, 6, 2], [5, 9, 7], [5, 9, 7, 8]]
    expected = [[*generate(model, prompt, max_tokens=9, temperature=1.0, top_p=1.0)] for prompt in prompts]
    found = generate_batch(model, prompts, max_tokens=9, sampling=(1.0, 1.0), is_done=lambda text, _: text == 2)
    assert found == [*expected[:2], expected[2][:1]]
    late = generate_batch(model, prompts, max_tokens=9, sampling=(1.0, 1.0), is_done=lambda *_: False, deadline_s=0.0)
    assert late == [[], [], []]


def test_a_batch_takes_one_pass_per_token_and_reads_a_common_prefix_once() -> None:
    model = small_model()
    sizes = pass_sizes(model)
    generate_batch(model, [[5, 9, 1], [5, 9, 2]], max_tokens=3, sampling=(0.0, 1.0), is_done=lambda *_: False)
    assert sizes == [4, 2, 2]


@pytest.mark.parametrize("context", [64, 16], ids=["together", "one by one"])
def test_greedy_decoding_in_16_bits_gives_the_tokens_of_fp32_or_none(context: int) -> None:
    model = sensitive_model(context=context)
    prompts = [[5, 9] * 7 + [token] for token in range(24)]
    settings: dict[str, Any] = {"max_tokens": 2, "sampling": (0.0, 1.0), "is_done": lambda *_: False}
    exact = generate_batch(model, prompts, **settings)
    with torch.autocast("cpu", torch.bfloat16):
        found = generate_batch(model, prompts, **settings)
    assert all(exact)
    assert 0 < found.count([]) < len(prompts)
    assert [tokens or expected for tokens, expected in zip(found, exact, strict=True)] == exact


def test_tokens_are_sampled_in_proportion_to_their_probabilities() -> None:
    logits = torch.tensor([0.1, 0.5, 0.0, 0.3, 0.1]).log().expand(64, -1)
    evenly_spread = torch.arange(64) * 2**18 + 2**17
    tokens = TokenChoice(temperature=1.0, top_p=0.75)(logits, evenly_spread)[:, 0]
    assert tokens.bincount(minlength=5).tolist() == [0, 40, 0, 24, 0]
