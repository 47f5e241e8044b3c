"""Whole layers under `torch.compile`. The CPU stands in for a GPU here."""

import functools
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import torch
from torch import Tensor

from kernels import blockwise
from model.architectures import compiling
from model.architectures.initial_weights import initialise
from model.architectures.language_model import LanguageModel
from model.architectures.layers.linear import set_int8
from model.architectures.lora import add_adapters
from model.architectures.presets import PRESETS
from model.architectures.transformer import Transformer, enable_activation_checkpointing, trained_parameters
from model.training.initial_model import initial_model
from tests.model.architectures.wrapped.families import run_of, trials_in_this_process
from tests.model.data.packed import as_batch, conversations
from tests.model.shapes import quantize_frozen, random_tokens, small_model


@pytest.fixture(autouse=True)
def _nothing_compiled() -> Iterator[None]:
    yield
    compiling._compiled.cache_clear()
    if "torch._dynamo" in sys.modules:  # it takes seconds to load
        torch.compiler.reset()


def model_in(kind: str, *, num_layers: int = 3) -> Transformer:
    model = small_model(PRESETS["1m"].model_copy(update={"num_layers": num_layers}))
    if "adapters" in kind:
        add_adapters(model, 4)
        quantize_frozen(model, 4 if "4-bit" in kind else 16)
        initialise(model, 1)
    set_int8(model, enabled="int8" in kind)
    return model


def gradient(model: LanguageModel, num_sequences: int = 2) -> Tensor:
    tokens = random_tokens(num_sequences, 17)
    tokens[0, 5:9] = ~tokens[0, 5:9]
    found = torch.autograd.grad(model.loss(tokens), [*trained_parameters(model).values()])
    return torch.cat([tensor.flatten() for tensor in found])


def use_backend(monkeypatch: pytest.MonkeyPatch, backend: Callable[..., Any] | str) -> None:
    monkeypatch.setattr(torch, "compile", functools.partial(torch.compile, backend=backend))


@pytest.mark.slow
@pytest.mark.parametrize(
    "kind", ["plain", "int8", "adapters", "int8 adapters", "4-bit adapters", "4-bit adapters in torch"]
)
def test_all_layers_share_one_graph_without_breaks(monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    """The loss has another one."""
    graphs = []
    if "in torch" in kind:
        monkeypatch.setitem(blockwise._works_on, torch.device("cpu"), value=False)

    def counting(graph: Any, _: object) -> Any:
        graphs.append(graph)
        return graph

    use_backend(monkeypatch, counting)
    model = model_in(kind)
    plain = gradient(model)
    model.compiler.is_on = True
    assert (gradient(model) - plain).norm() < 0.02 * plain.norm()
    assert (model.compiler.failure, len(graphs)) == ("", 2)


@pytest.mark.slow
def test_packed_conversations_are_compiled_without_breaks(monkeypatch: pytest.MonkeyPatch) -> None:
    use_backend(monkeypatch, "aot_eager")
    monkeypatch.setattr("model.architectures.layers.attention.MAX_BLOCKED_TOKENS", 0)  # as on a GPU
    model = model_in("plain", num_layers=2)
    batch = as_batch(conversations(9, 8, 7, 6), 16)
    plain = torch.autograd.grad(model.loss(batch), [*model.parameters()])
    model.compiler.is_on = True
    torch.testing.assert_close(torch.autograd.grad(model.loss(batch), [*model.parameters()]), plain)
    assert not model.compiler.failure


@pytest.mark.slow
@pytest.mark.expects_warning("compiling failed")
def test_activation_checkpointing_is_compiled_too_and_survives_a_failure(monkeypatch: pytest.MonkeyPatch) -> None:
    """The layers are compiled, and then compiling fails for the loss."""
    backends = iter([torch._dynamo.lookup_backend("aot_eager")])
    use_backend(monkeypatch, lambda graph, inputs: next(backends)(graph, inputs))
    model = model_in("plain", num_layers=2)
    plain = gradient(model)
    enable_activation_checkpointing(model)
    model.compiler.is_on = True
    assert (gradient(model) - plain).norm() < 1e-5 * plain.norm()
    assert model.compiler.failure
    assert next(backends, None) is None


@pytest.mark.slow
@pytest.mark.parametrize("failing", ["fw_compiler", "bw_compiler"])
@pytest.mark.expects_warning("compiling failed")
def test_if_compiling_fails_training_goes_on_with_one_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, failing: str
) -> None:
    from torch._dynamo.backends.common import aot_autograd

    def fail(*_: object) -> None:
        raise OSError("no Triton")

    compilers: dict[str, Any] = {"fw_compiler": lambda graph, _: graph, failing: fail}
    use_backend(monkeypatch, aot_autograd(**compilers))
    model = model_in("plain", num_layers=1)
    plain = gradient(model)
    model.compiler.is_on = True
    for _ in range(2):
        assert torch.equal(gradient(model), plain)
    (warning,) = (record.getMessage() for record in caplog.records if record.name == compiling.logger.name)
    assert "no Triton" in warning


@pytest.mark.parametrize(
    ("has_compiler", "has_headers", "remedy"),
    [(False, True, "install gcc"), (True, False, "install Python's headers"), (True, True, "use --no-compile")],
)
@pytest.mark.expects_warning("compiling failed")
def test_the_warning_asks_to_install_only_what_is_missing(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    tmp_path: Path,
    has_compiler: bool,
    has_headers: bool,
    remedy: str,
) -> None:
    if has_headers:
        (tmp_path / "Python.h").touch()
    compiler = compiling.LayerCompiler()
    compiler.is_on = True
    with monkeypatch.context() as patches:
        patches.delenv("CC", raising=False)
        patches.setattr("shutil.which", lambda name: name if has_compiler else None)
        patches.setattr("sysconfig.get_config_var", lambda name: str(tmp_path))
        patches.setattr(compiling, "_compiled", Mock(side_effect=RuntimeError("the cause")))
        assert compiler.call(abs, -1) == 1
    (warning,) = caplog.messages
    assert warning.startswith(f"compiling failed (the cause), so training is slower; {remedy}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "has_checkpointing", "num_graphs", "fails"),
    [
        ("granite", False, 2, False),
        ("gpt2", True, 2, False),
        ("qwen3_5", False, 1, False),  # it has recurrent layers, so only the loss is compiled
        ("qwen3_moe", False, 2, False),
        ("qwen3_moe", True, 1, True),  # torch cannot record the router logits in a checkpointed graph
    ],
)
@pytest.mark.expects_warning("compiling failed")
def test_the_layers_of_a_wrapped_model_share_one_graph_or_stay_plain(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, family: str, has_checkpointing: bool, num_graphs: int, fails: bool
) -> None:
    with trials_in_this_process():
        signed, store = run_of(tmp_path, family)
        model = initial_model(signed.manifest, None, store)
    if has_checkpointing:
        enable_activation_checkpointing(model)
    backend = Mock(wraps=torch._dynamo.lookup_backend("aot_eager"))
    use_backend(monkeypatch, lambda graph, inputs: backend(graph, inputs))
    plain = gradient(model)
    model.compiler.is_on = True
    assert (gradient(model) - plain).norm() < 1e-5 * plain.norm()
    assert (backend.call_count, bool(model.compiler.failure)) == (num_graphs, fails)


@pytest.mark.very_slow
@pytest.mark.parametrize("kind", ["plain", "int8", "int8 adapters"])
def test_the_real_compiler_gives_the_same_gradient_for_any_batch_size(kind: str) -> None:
    model = model_in(kind)
    if kind == "int8":
        enable_activation_checkpointing(model)
    plain = {size: gradient(model, size) for size in (2, 3, 5)}
    model.compiler.is_on = True
    for size, expected in plain.items():
        assert (gradient(model, size) - expected).norm() < (0.02 if "int8" in kind else 1e-5) * expected.norm()
    assert not model.compiler.failure


def test_a_lack_of_memory_does_not_turn_compiling_off(monkeypatch: pytest.MonkeyPatch) -> None:
    compiler = compiling.LayerCompiler()
    compiler.is_on = True
    compiled = Mock(side_effect=[torch.OutOfMemoryError("out of memory"), "compiled"])
    monkeypatch.setattr(compiling, "_compiled", Mock(return_value=compiled))
    plain = Mock()
    with pytest.raises(torch.OutOfMemoryError):
        compiler.call(plain)
    assert compiler.call(plain) == "compiled"
