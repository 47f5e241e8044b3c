"""The layers of a wrapped model under `torch.compile`. The CPU stands in for a GPU here."""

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
from model.architectures.layers.precision import Precision
from model.architectures.lora import adapters_of
from model.architectures.transformer import enable_activation_checkpointing, trained_parameters
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.training import passes
from model.training.mixed_precision import MixedPrecision
from tests.model.architectures.wrapped.families import model_of, run_of, trials_in_this_process
from tests.model.data.packed import as_batch, conversations
from tests.model.shapes import random_tokens


def forget_compiled_code() -> None:
    compiling._compiled.cache_clear()
    if "torch._dynamo" in sys.modules:  # it takes seconds to load
        torch.compiler.reset()


@pytest.fixture(autouse=True)
def _nothing_compiled() -> Iterator[None]:
    forget_compiled_code()  # tests in other files compile too
    yield
    forget_compiled_code()


def model_in(folder: Path, kind: str = "plain", family: str = "granite") -> WrappedModel:
    options = {"inner__lora_rank": 4, "base_bits": 4 if "4-bit" in kind else 16} if "adapters" in kind else {}
    with trials_in_this_process():
        model = model_of(run_of(folder, family, **options), precision=Precision(int8="int8" in kind))
    for layer in adapters_of(model).values():  # with zeros, the first matrices would get no gradient
        layer.lora_B.data.normal_(std=0.02, generator=torch.Generator().manual_seed(0))
    return model


def gradient(model: WrappedModel, num_sequences: int = 2) -> Tensor:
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
def test_all_layers_share_one_graph_without_breaks(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, kind: str) -> None:
    graphs = []
    if "in torch" in kind:
        monkeypatch.setattr(blockwise.dequantize_nf4, "versions", ())

    def counting(graph: Any, _: object) -> Any:
        graphs.append(graph)
        return graph

    use_backend(monkeypatch, counting)
    model = model_in(tmp_path, kind)
    plain = gradient(model)
    model.compiler.is_on = True
    assert (gradient(model) - plain).norm() < 0.02 * plain.norm()
    assert (model.compiler.failure, len(graphs)) == ("", 1)


@pytest.mark.slow
def test_packed_conversations_are_compiled_without_breaks(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    use_backend(monkeypatch, "aot_eager")
    model = model_in(tmp_path)
    batch = as_batch(conversations(9, 8, 7, 6), 16)
    plain = torch.autograd.grad(model.loss(batch), [*model.parameters()])
    model.compiler.is_on = True
    torch.testing.assert_close(torch.autograd.grad(model.loss(batch), [*model.parameters()]), plain)
    assert not model.compiler.failure


@pytest.mark.slow
@pytest.mark.expects_warning("compiling failed")
def test_activation_checkpointing_is_compiled_too_and_survives_a_failure(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """One layer with checkpointing is compiled, and then compiling fails for the next one, which has none."""
    graphs: list[Any] = []

    def only_once(graph: Any, inputs: Any) -> Any:
        if graphs:
            raise OSError("no disk space")
        graphs.append(torch._dynamo.lookup_backend("aot_eager")(graph, inputs))
        return graphs[0]

    use_backend(monkeypatch, only_once)
    model = model_in(tmp_path)
    plain = gradient(model)
    enable_activation_checkpointing(model.layers[0])
    model.compiler.is_on = True
    assert (gradient(model) - plain).norm() < 1e-5 * plain.norm()
    assert (model.compiler.failure, len(graphs)) == ("no disk space", 1)


@pytest.mark.slow
@pytest.mark.parametrize("is_correct", [True, False])
def test_compiling_begins_after_the_first_passes_if_its_check_succeeds(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, is_correct: bool
) -> None:
    monkeypatch.setattr(passes, "PASSES_BEFORE_COMPILING", 2)
    monkeypatch.setattr(compiling, "_compiled", compiled := Mock(side_effect=lambda function: function))
    model = model_in(tmp_path)
    may_compile = Mock(return_value=is_correct)
    runner = passes.Passes(model, mixed=MixedPrecision(model.device, Precision()), may_compile=may_compile)
    states = []
    for _ in range(4):
        runner.add(random_tokens(1, 9))
        states.append((may_compile.call_count, compiled.called))
    assert states == [(0, False), (0, False), (1, is_correct), (1, is_correct)]


@pytest.mark.slow
@pytest.mark.parametrize("failing", ["fw_compiler", "bw_compiler"])
@pytest.mark.expects_warning("compiling failed")
def test_if_compiling_fails_training_goes_on_with_one_warning(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, tmp_path: Path, failing: str
) -> None:
    from torch._dynamo.backends.common import aot_autograd

    def fail(*_: object) -> None:
        raise OSError("no Triton")

    compilers: dict[str, Any] = {"fw_compiler": lambda graph, _: graph, failing: fail}
    use_backend(monkeypatch, aot_autograd(**compilers))
    model = model_in(tmp_path)
    plain = gradient(model)
    model.compiler.is_on = True
    for _ in range(2):
        assert torch.equal(gradient(model), plain)
    (warning,) = (record.getMessage() for record in caplog.records if record.name == compiling.logger.name)
    assert "no Triton" in warning


@pytest.mark.parametrize(
    ("has_compiler", "has_headers", "remedy"),
    [
        (False, True, "Triton needs a C compiler, so install gcc"),
        (True, False, "Triton needs Python.h, so install Python's headers"),
        (True, True, "use --no-compile"),
    ],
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
        ("granite", False, 1, False),
        ("gpt2", True, 1, False),
        ("qwen3_5", False, 0, False),  # it has recurrent layers
        ("qwen3_moe", False, 1, False),
        ("qwen3_moe", True, 0, True),  # torch cannot record the router logits in a checkpointed graph
    ],
)
@pytest.mark.expects_warning("compiling failed")
def test_the_layers_of_a_wrapped_model_share_one_graph_or_stay_plain(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, family: str, has_checkpointing: bool, num_graphs: int, fails: bool
) -> None:
    model = model_in(tmp_path, family=family)
    if has_checkpointing:
        enable_activation_checkpointing(model)
    graphs = []

    def counting(graph: Any, inputs: Any) -> Any:
        graphs.append(torch._dynamo.lookup_backend("aot_eager")(graph, inputs))  # this may raise, to restart tracing
        return graphs[-1]

    use_backend(monkeypatch, counting)
    plain = gradient(model)
    model.compiler.is_on = True
    assert (gradient(model) - plain).norm() < 1e-5 * plain.norm()
    assert (len(graphs), bool(model.compiler.failure)) == (num_graphs, fails)


@pytest.mark.very_slow
@pytest.mark.parametrize("kind", ["plain", "int8", "int8 adapters"])
def test_the_real_compiler_gives_the_same_gradient_for_any_batch_size(tmp_path: Path, kind: str) -> None:
    model = model_in(tmp_path, kind)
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
