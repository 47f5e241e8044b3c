"""Every form of a batch gives each trained token its own prefix, and so the loss and gradient of single conversations."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace

import numpy as np
import numpy.typing as npt
import pytest
import torch
from torch import Tensor

from kernels.graphs import MAX_GRAPHS
from model.architectures.lora import add_adapters, use_int8
from model.architectures.transformer import Transformer, trained_parameters
from model.data.batch_format import START, token_ids
from model.data.batches import num_targets
from model.data.planning import Batch, Layout, plan_batch
from model.data.shards import Tokens
from tests.model.data.packed import as_batch, conversations, loss_of_each_alone, with_common_prompts
from tests.model.shapes import random_tokens, small_config, small_model

FLAT_STARTS = Layout(has_starts=True, is_flat=True)
LAYOUTS = {
    "mask": (Layout(), {"text", "mask"}),
    "tree": (Layout(is_flat=True, max_masked_tokens=1024), {"text", "mask", "tree"}),
    "rows with starts": (Layout(has_starts=True, text_has_starts=True), {"starts"}),
    "one row with starts": (FLAT_STARTS, {"text", "starts", "copies"}),
    "groups": (Layout(keeps_apart=False), {"text", "groups"}),
}
"""Each layout, and the forms that its batches have."""
type Prediction = tuple[tuple[int, ...], int]
"""The tokens that a position sees, and its target."""


def form_of(batch: Batch) -> str:
    fields = {"copies": batch.copies, "starts": batch.starts, "tree": batch.ends, "mask": batch.positions}
    return "groups" if batch.groups else next((name for name, value in fields.items() if value is not None), "text")


def random_batches() -> Iterator[Tensor]:
    """Packed conversations, plain text and nonsense. There are few ids, so that many prefixes are equal."""
    source = np.random.default_rng(0)
    for _ in range(24):
        length = int(source.choice([2, 7, 20, 45]))
        prompts = source.integers(0, 3, (2, source.integers(length)))
        chats: list[Tokens] = []
        for _ in range(source.integers(1, 24)):
            own = source.integers(0, 3, source.integers(2, length + 2 - prompts.shape[1]))
            own[:-1] = np.where(source.random(len(own) - 1) < 0.4, ~own[:-1], own[:-1])
            chats.append(np.concatenate([~prompts[source.integers(2)], own]).astype("<i2"))
        yield as_batch(chats, length)
        shape = source.integers(1, 20), length // 4 + 2
        yield torch.from_numpy(source.integers(0, 3, shape))
        yield torch.from_numpy(source.choice([0, 1, ~0, ~1, ~START, ~(START + 1)], shape))
    extremes = [-(2**63), 2**63 - 1, -(2**31), 2**31, START, -START, ~START, -1, 0]
    yield from (torch.full((2, 9), value) for value in extremes)
    yield from (torch.from_numpy(source.choice(extremes, (3, length))) for length in range(2, 20))


def wanted_predictions(tokens: Tensor) -> Counter[Prediction]:
    found: Counter[Prediction] = Counter()
    for row, ids in zip(tokens.tolist(), token_ids(tokens).tolist(), strict=True):
        start = 0
        for index, token in enumerate(row):
            if ~token >= START:
                start = index
            elif index and token >= 0:
                found[tuple(ids[start:index]), token] += 1
    return found


def visible_indices(batch: Batch, index: int) -> npt.NDArray[np.int64]:
    """The indices in the flattened `ids` of the tokens to which attention lets this one attend."""
    if batch.ends is not None:
        return np.flatnonzero(batch.ends.numpy()[: index + 1] > index)
    if batch.starts is not None:
        starts = batch.starts.numpy()
    elif batch.positions is not None:
        starts = np.array([index - batch.positions.numpy().flat[index]])
    else:
        starts = np.cumsum([0, *(length for rows, length in batch.groups or [batch.ids.shape] for _ in range(rows))])
    last = index if batch.originals is None else batch.originals.numpy()[index]
    span = np.arange(starts[starts <= last].max(), last + 1)
    return span if batch.copies is None else batch.copies.numpy()[span]


def planned_predictions(batch: Batch) -> Counter[Prediction]:
    found: Counter[Prediction] = Counter()
    ids = batch.ids.numpy().ravel()
    trained = range(len(ids)) if batch.trained is None else batch.trained.tolist()
    for index, target in zip(trained, batch.targets.tolist(), strict=True):
        assert 0 <= index < len(ids)
        if target >= 0:
            seen = visible_indices(batch, index)
            assert seen[-1] == index
            assert batch.positions is None or batch.positions.numpy().flat[seen].tolist() == [*range(len(seen))]
            found[tuple(ids[seen].tolist()), target] += 1
    return found


def assert_kernels_stay_in_bounds(batch: Batch) -> None:
    """This includes the padding. FlashAttention writes no result for a token outside `starts`, or beyond `max_length`."""
    assert 0 <= batch.ids.min() <= batch.ids.max() < START
    assert batch.positions is None or 0 <= batch.positions.min() <= batch.positions.max() < batch.max_length
    if batch.starts is not None:
        num_tokens = batch.ids.numel() if batch.copies is None else len(batch.copies)
        assert (batch.starts.dtype, int(batch.starts[0]), int(batch.starts[-1])) == (torch.int32, 0, num_tokens)
        assert 0 <= batch.starts.diff().min() <= batch.starts.diff().max() <= batch.max_length
    if batch.copies is not None and batch.originals is not None:
        assert 0 <= batch.copies.min() <= batch.copies.max() < batch.ids.numel() == len(batch.originals)
        assert 0 <= batch.originals.min() <= batch.originals.max() < len(batch.copies)


@pytest.mark.parametrize("has_fixed_shapes", [False, True])
@pytest.mark.parametrize("name", LAYOUTS)
def test_each_trained_token_is_predicted_from_exactly_its_own_prefix(name: str, has_fixed_shapes: bool) -> None:
    layout, expected_forms = LAYOUTS[name]
    forms = set()
    for tokens in random_batches():
        batch = plan_batch(tokens, replace(layout, has_fixed_shapes=has_fixed_shapes))
        forms.add(form_of(batch))
        assert_kernels_stay_in_bounds(batch)
        assert planned_predictions(batch) == wanted_predictions(tokens)
        if batch.places is not None:
            places = torch.from_numpy(batch.places)
            assert torch.equal(batch.ids[0, places][places >= 0], token_ids(tokens[:, :-1]).flatten()[places >= 0])
    assert forms == expected_forms


@pytest.mark.slow_after(1)
@pytest.mark.parametrize("prompt_tokens", [0, 20, 300])
def test_realistic_chats_have_few_fixed_shapes_and_little_padding(prompt_tokens: int) -> None:
    source = np.random.default_rng(0)
    lengths = source.lognormal(np.log(120), 0.6, 2000).clip(8, 700).astype(int)
    prompt = ~np.arange(prompt_tokens, dtype="<i2")
    rows = as_batch([np.concatenate([prompt, chat]) for chat in conversations(*lengths)], 1024)
    steps = rows[source.permutation(len(rows))[: 60 * 4].tolist()].view(60, 4, -1)
    fixed = [plan_batch(tokens, replace(FLAT_STARTS, has_fixed_shapes=True)) for tokens in steps]
    exact = [plan_batch(tokens, FLAT_STARTS) for tokens in steps]
    assert len({(batch.kind, batch.shape) for batch in fixed}) <= MAX_GRAPHS // 2
    assert sum(batch.ids.numel() for batch in fixed) < 1.1 * sum(batch.ids.numel() for batch in exact)


def test_a_batch_of_the_same_shape_takes_the_values_of_another() -> None:
    """A graph is replayed in this way."""
    tokens = as_batch(with_common_prompts(), 400)
    other = tokens.where(tokens < 0, tokens + 1).flip(0)
    first, second = (plan_batch(own, replace(FLAT_STARTS, has_fixed_shapes=True)) for own in (tokens, other))
    assert (first.kind, first.shape) == (second.kind, second.shape)
    replayed = first.with_values(second.values())
    assert_kernels_stay_in_bounds(replayed)
    assert planned_predictions(replayed) == wanted_predictions(other)


def gradient(model: Transformer, loss: Tensor) -> Tensor:
    return torch.cat([part.flatten() for part in torch.autograd.grad(loss, [*trained_parameters(model).values()])])


def add_noise(model: Transformer) -> None:
    """Some parameters begin at zero, which would hide wrong attention."""
    generator = torch.Generator().manual_seed(0)
    for parameter in trained_parameters(model).values():
        parameter.data += 0.1 * torch.randn(parameter.shape, generator=generator)


@pytest.mark.slow_after(3)
@pytest.mark.parametrize("window", [0, 16])
@pytest.mark.parametrize("has_fixed_shapes", [False, True])
@pytest.mark.parametrize(("form", "is_flat"), [("starts", False), ("starts", True), ("copies", True)])
def test_with_starts_the_loss_and_gradient_are_those_of_each_conversation_alone(
    form: str, is_flat: bool, has_fixed_shapes: bool, window: int
) -> None:
    model = small_model(small_config(context=400).model_copy(update={"family": "mistral", "sliding_window": window}))
    add_noise(model)
    chats = with_common_prompts() if form == "copies" else conversations(150, 128, 61, 33, 9, 2)
    tokens = as_batch(chats, 300)
    batch = plan_batch(tokens, Layout(has_starts=True, is_flat=is_flat, has_fixed_shapes=has_fixed_shapes))
    assert form_of(batch) == form
    losses = model.summed_loss(batch) / num_targets(tokens), loss_of_each_alone(model.logits, chats)
    found, expected = (gradient(model, loss) for loss in losses)
    assert losses[0].item() == pytest.approx(losses[1].item(), abs=1e-5)
    assert (found - expected).norm() < 1e-5 * expected.norm()


def computed_tokens(batch: Tensor) -> int:
    model = small_model(small_config(context=600))
    sizes = []
    model.layers[0].register_forward_pre_hook(lambda _, inputs: sizes.append(inputs[0][..., 0].numel()))
    model.loss(batch)
    return sum(sizes)


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(("kind", "tolerance"), [("plain", 1e-5), ("adapters", 1e-5), ("int8", 0.03), ("bf16", 0.03)])
def test_a_tree_has_the_loss_and_gradient_of_the_whole_batch(kind: str, tolerance: float) -> None:
    model = small_model(small_config(context=400))
    if kind == "adapters":
        add_adapters(model, 4)
    add_noise(model)
    if kind == "int8":
        use_int8(model)
    batch = as_batch(with_common_prompts(), 400)
    assert form_of(model.plan(batch)) == "tree"
    with torch.autocast("cpu", enabled=kind == "bf16", cache_enabled=False):
        losses = model.loss(batch), model.summed_loss(plan_batch(batch, Layout())) / num_targets(batch)
    found, expected = (gradient(model, loss) for loss in losses)
    assert losses[0].item() == pytest.approx(losses[1].item(), abs=tolerance)
    assert (found - expected).norm() < tolerance * expected.norm()


def test_a_common_prompt_is_computed_once_and_padding_is_not() -> None:
    prompt = ~np.arange(32, dtype="<i2")
    chats = [np.concatenate([prompt, np.full(9, answer, "<i2")]) for answer in range(5)]
    assert computed_tokens(as_batch(chats, 128)) == 32 + 5 * 8  # an answer's last token predicts nothing


@pytest.mark.parametrize(
    "batch",
    [random_tokens(1, 65).repeat(2, 1), as_batch(conversations(33, 32), 64), as_batch(conversations(*[250] * 6), 600)],
    ids=["plain text", "nothing to save", "too large for attention in blocks"],
)
def test_other_batches_are_computed_as_they_are(batch: Tensor) -> None:
    assert computed_tokens(batch) == batch[:, 1:].numel()


@pytest.mark.parametrize("name", LAYOUTS)
def test_each_label_stays_with_its_target(name: str) -> None:
    layout = replace(LAYOUTS[name][0], has_fixed_shapes=name != "groups")
    for tokens in random_batches():
        places = torch.arange(tokens.numel()).view_as(tokens)
        batch = plan_batch(tokens, layout).with_labels(places, tokens=tokens)
        assert batch.labels is not None
        assert torch.equal(tokens.flatten()[batch.labels].where(batch.labels >= 0, -1), batch.targets.clamp(min=-1))
