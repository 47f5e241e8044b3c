"""Checks and times a recipe on a shrunken version of the run's model, with random weights.

A wrong kernel, driver or compiler would otherwise send bad updates to other peers for days. The check computes a gradient with
the code that trains. Its reference is the CPU in fp32, with dequantized weights, unpacked conversations and no optimizations.
A second check compares several steps that are replayed as graphs with the same steps in eager mode.
A check needs several layers, and timing needs a wide one. Each has its own model, so that both stay small.
"""

import contextlib
import functools
import gc
import itertools
import math
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

import torch
from torch import Tensor

from kernels import int8
from kernels.blockwise import dequantize_nf4
from kernels.checks import has_graphs
from kernels.frozen_matrix import FrozenMatrix, fits_nf4
from kernels.graphs import Graphs
from model.architectures.activation_memory import attention_bytes, layer_activation_bytes
from model.architectures.compiling import LayerCompiler
from model.architectures.initial_weights import initialise
from model.architectures.language_model import LanguageModel
from model.architectures.layers.precision import Precision
from model.architectures.lora import adapters_of, add_adapters, quantizable_weights
from model.architectures.presets import PRESETS
from model.architectures.shrinking import shrink_settings
from model.architectures.streaming import frozen_matrices
from model.architectures.transformer import Transformer
from model.architectures.wrapped.trial import check_spec
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.data.batch_format import START, one_per_row
from model.data.batches import num_targets
from model.formats.pretrained_4bit import nf4_codes, nf4_scales
from model.hardware.devices import empty_cache, free_gpu_bytes, is_cpu, synchronize
from model.training.adapter_check import MIN_FRACTION, small_layer, surviving_fraction
from model.training.decoding_trial import decoding_problem
from model.training.flat_parameters import FlatParameters
from model.training.gradients import Gradients
from model.training.initial_model import allocate, apply_recipe
from model.training.memory_optimizations import MemoryOptimizations
from model.training.mixed_precision import MixedPrecision
from model.training.offloading import OffloadedModel
from model.training.optimizer import build_optimizer
from model.training.optimizer_table import DEFAULT_OPTIMIZER
from model.training.passes import Passes
from model.training.recipe import PLAIN_RECIPE, Recipe
from protocol.errors import DataError, is_out_of_memory, one_line
from protocol.helpers.safe_text import escaped
from protocol.run.manifest import Manifest, ModelSpec, TransformersSpec
from protocol.run.step_rule import StepSettings

_LARGEST, _LARGEST_IN_LITTLE_VRAM = PRESETS["8b"], PRESETS["1b"]
"""Timing larger layers would show nothing new."""
_LITTLE_VRAM_BYTES = 6 << 30
_LARGEST_ON_CPU = PRESETS["100m"]
"""A trial must not need more memory than streaming does."""
_VOCABULARY = 256
_CHECKED_TOKENS = 256
_MAX_RANK = 64
_MAX_HEAD_SIZE = 256
_MIN_TIMED_TOKENS, _MAX_TIMED_TOKENS = 64, 512
_GPU_SEQUENCES = 8
_SLOW_MATMUL_S = 0.002
"""If the matmul for one sequence takes this long, the GPU is slow, and one sequence is enough to keep it busy."""
_NUM_TIMINGS, _ENOUGH_S = 6, 1.0
"""Each computation is timed twice, and on a GPU once more for its capture, and then again until one of these limits is reached."""
_TOLERANCES = {torch.float32: 0.02, torch.float16: 0.02, torch.bfloat16: 0.08}
_INT8_TOLERANCE = 0.15
"""The largest relative error of a parameter's gradient, about four times what rounding causes. fp32 may use TF32."""
_MAX_TOLERANCE = 0.5
"""A wrong kernel causes an error of about 1, so our decoder replaces a wrapped model that needs a larger tolerance."""
_REPLAYED_RATES = 0.002, 0.02, 0.001, 0.01, 0.04
_REPLAY_TOLERANCE = 0.2
"""The order of atomic additions varies, and optimizers magnify that. A frozen batch or rate causes an error above 0.5."""
_KERNEL_ERRORS = RuntimeError, AssertionError, TypeError, DataError
"""What torch and wrapped models raise for a missing kernel."""


class TrialResult(NamedTuple):
    """Whether a device computes correctly with one recipe.

    Attributes:
        error: the largest relative difference of a parameter's gradient from the CPU's.
        problem: why the recipe must not be used; empty if it may.
        has_compiling_failed: the compiler has then logged its own warning.
    """

    error: float = math.nan
    problem: str = ""
    has_compiling_failed: bool = False


@dataclass(frozen=True, kw_only=True)
class RecipeTrial:
    """A device, and the properties of a run that decide which kernels it uses. All methods raise an error if memory runs out."""

    device: torch.device
    model: ModelSpec | TransformersSpec
    sequence_tokens: int
    lora_rank: int = 0
    base_bits: int = 16
    is_packed: bool = False
    streams_on_cpu: bool = False
    optimizer: str = DEFAULT_OPTIMIZER
    step_tokens: int = _GPU_SEQUENCES * _MAX_TIMED_TOKENS

    @classmethod
    def of_run(cls, manifest: Manifest, device: torch.device) -> RecipeTrial:
        """The trial for a peer of this run."""
        return cls(
            device=device,
            model=manifest.model,
            sequence_tokens=manifest.inner.sequence_tokens,
            lora_rank=manifest.inner.lora_rank,
            base_bits=manifest.initial_state.stored_bits,
            is_packed=manifest.may_have_conversations,
            optimizer=manifest.inner.optimizer,
            step_tokens=manifest.inner.step_sequences * manifest.inner.sequence_tokens,
        )

    def check(self, recipe: Recipe) -> TrialResult:
        """Compare the gradient with the CPU's."""
        try:
            return self._check(recipe)
        except _KERNEL_ERRORS as error:
            if is_out_of_memory(error):
                raise
            return TrialResult(problem=one_line(error.__cause__ or error))
        finally:
            self._clean_up(compiles=recipe.compiles_layers)

    def check_replay(self, recipe: Recipe) -> TrialResult:
        """Compare the weights after steps with other batches and rates, which are replayed once and eager once."""
        if isinstance(self.model, TransformersSpec) and not check_spec(self.model).small_settings:
            return TrialResult(problem="this model has no small version to check them with")
        try:
            expected = self._change_in_steps(recipe, Graphs(self.device))
            found = self._change_in_steps(recipe, graphs := Graphs(self.device, is_on=True))
            graphs.release()
        finally:
            self._clean_up(compiles=recipe.compiles_layers)
        if graphs.failure or not graphs.num_replays:
            return TrialResult(problem=graphs.failure or "its batches have no fixed shapes")
        error = float((found - expected).norm() / expected.norm())
        return TrialResult(
            error, "" if error <= _REPLAY_TOLERANCE else f"its steps differ from eager ones by {100 * error:.0f} %"
        )

    def _change_in_steps(self, recipe: Recipe, graphs: Graphs) -> Tensor:
        model = self._small_decoder() if isinstance(self.model, ModelSpec) else self._small_wrapped_model()
        apply_recipe(model, recipe)
        if isinstance(model, WrappedModel):
            model.compiler.is_on = recipe.compiles_layers
        flat = FlatParameters(model)
        before = flat.theta.to("cpu", torch.float32, copy=True)
        passes = Passes(model, mixed=MixedPrecision(self.device, recipe.precision), graphs=graphs)
        gradients = Gradients(passes, flat, micro_batch_size=2)
        options = {"matrix_dtype": recipe.precision.dtype, "state_bits": recipe.optimizations.state_bits}
        optimizer = build_optimizer(model, self.optimizer, weight_decay=0.1, graphs=graphs, **options)
        for number, rate in enumerate(_REPLAYED_RATES):
            loss = gradients.compute(self._checked_tokens(number))
            settings = StepSettings(
                batch_sequences=2, batch_tokens=0, learning_rate=rate, weight_decay=0.1, smoothing=1 + number
            )
            optimizer.update(settings, torch.tensor(loss))
        return flat.theta.cpu() - before

    def check_generation(self, precision: Precision) -> TrialResult:
        """Compare the logits of a prompt and of further single tokens with the CPU's. Those use other kernels."""
        tokens = _random_tokens(1, self.sequence_tokens)[0].tolist()
        build, _ = self._model_and_reference(self._checked_tokens())

        def logits(recipe: Recipe) -> Tensor:
            model = build()
            apply_recipe(model, recipe)
            read = model.reader(len(tokens))
            with recipe.precision.autocast(model.device):
                return torch.stack([read(chunk) for chunk in (tokens[:-2], tokens[-2:-1], tokens[-1:])]).float().cpu()

        expected = logits(PLAIN_RECIPE)
        error = float((logits(Recipe(device=self.device, precision=precision)) - expected).norm() / expected.norm())
        if error <= _TOLERANCES[precision.dtype]:
            return TrialResult(error)
        return TrialResult(error, f"its logits differ from the CPU's by {100 * error:.0f} %")

    def check_decoding(self, precision: Precision) -> str:
        """Why the model must not generate with graphs; empty if it may (decoding_trial.py)."""
        findings = check_spec(self.model) if isinstance(self.model, TransformersSpec) else None
        if findings and not (findings.small_settings and findings.ignores_padding):
            return "this model has no small version, or cannot ignore padding"
        build = self._small_wrapped_model if findings else self._small_decoder
        plain, model = build(), build()
        apply_recipe(plain, PLAIN_RECIPE)
        apply_recipe(model, Recipe(device=self.device, precision=precision))
        return decoding_problem(model, plain=plain, precision=precision, tolerance=_TOLERANCES[precision.dtype])

    def speeds(self, precisions: Sequence[Precision]) -> dict[Precision, float]:
        """Tokens per second, times the model's parameters; on a CPU, of one core. It is 0 if a kernel is missing.

        A GPU replays the pass with the tokens of one of the run's steps, as in training.
        """
        shape = self._timed_shape
        all_passes = [self._timed_passes(shape, precision) for precision in precisions]
        tokens = _random_tokens(self._num_sequences, shape.max_sequence_tokens)
        while True:
            try:
                seconds = self._fastest_s([functools.partial(passes.add, tokens) for passes in all_passes])
                break
            except RuntimeError:  # memory has run out
                if len(tokens) == 1:
                    raise
                tokens = tokens[::2]
        work = shape.num_parameters * tokens[:, 1:].numel()
        del all_passes
        self._clean_up(compiles=False)
        return {precision: work / pass_s for precision, pass_s in zip(precisions, seconds, strict=True)}

    def _timed_passes(self, shape: ModelSpec, precision: Precision) -> Passes:
        """The weights are drawn on the device, because a wide layer would take a CPU seconds."""
        with torch.device("meta"):
            model = Transformer(shape)
        if self.lora_rank:
            add_adapters(model, min(self.lora_rank, _MAX_RANK))
        recipe = Recipe(device=self.device, precision=precision)
        frozen = frozen_matrices(model)
        dtypes = {
            name: recipe.frozen_dtype(torch.bfloat16) if weight in frozen else torch.float32
            for name, weight in model.named_parameters()
        }
        weights = {
            name: torch.empty_like(weight, dtype=dtypes[name], device=self.device)
            for name, weight in model.named_parameters()
        }
        model.load_state_dict({name: weight.uniform_(-0.03, 0.03) for name, weight in weights.items()}, assign=True)
        del weights
        apply_recipe(
            model, replace(recipe, optimizations=MemoryOptimizations(num_streamed_layers=int(self.streams_on_cpu)))
        )
        FlatParameters(model).new_gradient()
        graphs = Graphs(self.device, is_on=has_graphs(self.device))
        return Passes(model, mixed=MixedPrecision(self.device, precision), graphs=graphs)

    def matmul_s(self, dtype: torch.dtype, *, num_sequences: int = 0) -> float:
        """The seconds of one matmul in a float dtype or in int8; infinite if the device has none. This is quick
        even where the dtype is a hundred times slower than fp32."""
        rows = (num_sequences or self._num_sequences) * self._timed_shape.max_sequence_tokens
        width = self._timed_shape.hidden_size
        if is_cpu(self.device):
            rows, width = min(rows, 128), min(width, 512)
        matmul = int8.integer_matmul if dtype == torch.int8 else torch.mm
        ones = functools.cache(lambda height: torch.ones(height, width, dtype=dtype, device=self.device))
        return self._fastest_s([lambda: matmul(ones(rows), ones(4 * width).T)])[0]

    @functools.cached_property
    def _num_sequences(self) -> int:
        if is_cpu(self.device):  # streaming has little memory for a micro-batch, and quantizes the weights for each
            return 2 if 2 * self.sequence_tokens <= _MAX_TIMED_TOKENS and not self.streams_on_cpu else 1
        is_slow = self.matmul_s(torch.float32, num_sequences=1) > _SLOW_MATMUL_S
        return (
            1 if is_slow else min(math.ceil(self.step_tokens / self._timed_shape.max_sequence_tokens), _GPU_SEQUENCES)
        )

    @property
    def _decoder(self) -> ModelSpec:
        """The run's shape, or for a wrapped model the preset with the nearest width."""
        if isinstance(self.model, ModelSpec):
            return self.model
        return min(PRESETS.values(), key=lambda preset: abs(preset.hidden_size - self.model.hidden_size))

    @functools.cached_property
    def _timed_shape(self) -> ModelSpec:
        shape = self._decoder
        largest = _LARGEST_ON_CPU
        if not is_cpu(self.device):
            has_room = self.lora_rank and free_gpu_bytes(self.device) > _LITTLE_VRAM_BYTES
            largest = _LARGEST if has_room else _LARGEST_IN_LITTLE_VRAM
        if any(size > limit for size, limit in zip(_layer_sizes(shape), _layer_sizes(largest), strict=True)):
            shape = largest
        length = min(max(self.sequence_tokens, _MIN_TIMED_TOKENS), _MAX_TIMED_TOKENS)
        return shape.model_copy(update={"num_layers": 1, "vocab_size": _VOCABULARY, "max_sequence_tokens": length})

    def _model_and_reference(self, tokens: Tensor) -> tuple[Callable[[], LanguageModel], Tensor]:
        """A function that builds the checked model, and its reference gradient. Our decoder replaces a wrapped model whose
        shrunken version fails even on the CPU."""
        if isinstance(self.model, TransformersSpec) and check_spec(self.model).small_settings:
            with contextlib.suppress(*_KERNEL_ERRORS):
                return self._small_wrapped_model, _reference_gradient(self._small_wrapped_model(), tokens)
        return self._small_decoder, _reference_gradient(self._small_decoder(), tokens)

    def _small_wrapped_model(self) -> LanguageModel:
        assert isinstance(self.model, TransformersSpec)
        return self._with_weights(WrappedModel(self.model, is_shrunken=True))

    def _small_decoder(self) -> Transformer:
        sizes = shrink_settings(self._decoder.model_dump())
        sizes |= {"head_size": min(self._decoder.head_dim, _MAX_HEAD_SIZE), "max_sequence_tokens": _CHECKED_TOKENS}
        return self._with_weights(Transformer(self._decoder.model_copy(update=sizes)))

    def _with_weights[M: LanguageModel](self, model: M) -> M:
        """Give a model random weights, stored like the run's. They are the same in each call."""
        allocate(model)
        initialise(model, 0)
        for name, parameter in model.named_parameters():
            if name.endswith(("q_norm.weight", "k_norm.weight")):
                parameter.data.fill_(0.25)  # with 1, attention in Gemma is so sharp that it magnifies rounding errors
        if not self.lora_rank:
            return model
        add_adapters(model, min(self.lora_rank, _MAX_RANK))
        for matrix in frozen_matrices(model):
            matrix.data = matrix.data.bfloat16()
        generator = torch.Generator().manual_seed(0)
        for layer in adapters_of(model).values():
            layer.lora_A.data.normal_(std=0.02, generator=generator)
            layer.lora_B.data.normal_(std=0.02, generator=generator)  # with zeros, A would get no gradient
        for name, weight in quantizable_weights(model).items() if self.base_bits == 4 else ():
            if fits_nf4(weight.shape):
                FrozenMatrix(nf4_codes(weight).view(*weight.shape[:-1], -1), nf4_scales(weight)).assign(model, name)
        return model

    def _checked_tokens(self, seed: int = 0) -> Tensor:
        length = min(self.sequence_tokens, _CHECKED_TOKENS)
        tokens = _random_tokens(2, length, seed=seed)
        if self.is_packed:  # two conversations in each sequence, all with the same prompt
            prompt = ~tokens[0, : length // 4]
            prompt[0] -= START
            for start in (0, length // 3 + seed % 2):
                tokens[:, start : start + len(prompt)] = prompt
        return tokens

    def _check(self, recipe: Recipe) -> TrialResult:
        tokens = self._checked_tokens()
        build, expected = self._model_and_reference(tokens)
        model = build()
        num_streamed = min(recipe.optimizations.num_streamed_layers, len(model.layers))
        if recipe.optimizations.num_streamed_layers < self.model.num_layers:  # a layer and the head stay on the device
            num_streamed = min(num_streamed, len(model.layers) - 1)
        recipe = replace(recipe, optimizations=replace(recipe.optimizations, num_streamed_layers=num_streamed))
        offloaded = OffloadedModel(model, recipe) if recipe.optimizations.offloading else None
        if offloaded:
            model = offloaded.on_gpu
        else:
            apply_recipe(model, recipe)
        flat = offloaded.flat if offloaded else FlatParameters(model)
        compiler = model.compiler if isinstance(model, WrappedModel) else LayerCompiler()
        if recipe.compiles_layers and isinstance(model, Transformer):
            return TrialResult(problem="this model has no small version to check that with", has_compiling_failed=True)
        compiler.is_on = recipe.compiles_layers
        mixed = MixedPrecision(self.device, recipe.precision)
        passes = Passes(model, mixed=mixed, one_pass=offloaded.one_pass if offloaded else contextlib.nullcontext)
        gradients = Gradients(passes, flat, micro_batch_size=len(tokens))
        gradients.compute(tokens)
        if compiler.failure:
            return TrialResult(problem=f"compiling failed: {escaped(compiler.failure)}", has_compiling_failed=True)
        if mixed.precision != recipe.precision:
            return TrialResult(problem="its gradient is not finite")
        error = _largest_error(flat, gradients.vector.cpu(), expected)
        tolerance = _INT8_TOLERANCE if recipe.precision.int8 else _TOLERANCES[recipe.precision.dtype]
        if error > tolerance and isinstance(model, WrappedModel):  # some families are more sensitive to rounding
            noisy = _reference_gradient(build(), tokens, noise=tolerance / 16)
            tolerance += _largest_error(flat, noisy, expected)
            if tolerance > _MAX_TOLERANCE:
                return replace(self, model=self._decoder)._check(recipe)
        if not error <= tolerance:
            return TrialResult(error, f"its gradient differs from the CPU's by {100 * error:.0f} %")
        if self.lora_rank and surviving_fraction(small_layer(self.device), recipe.precision) < MIN_FRACTION:
            return TrialResult(error, "it rounds small adapters away")
        return TrialResult(error)

    def _clean_up(self, *, compiles: bool) -> None:
        if compiles:
            torch.compiler.reset()  # after a second shape, torch would generate slower code for all shapes
        gc.collect()  # wrapped and streamed layers refer to themselves
        empty_cache(self.device)

    def _fastest_s(self, computations: Sequence[Callable[[], object]]) -> list[float]:
        """The shortest time of each computation; infinite if it lacks a kernel. They alternate, because the speed of a busy
        machine changes. A CPU is timed with one thread and that thread's own clock."""
        clock = time.thread_time if is_cpu(self.device) else time.perf_counter
        found = [math.inf] * len(computations)
        num_threads = torch.get_num_threads()
        for repeat, (number, compute) in itertools.product(range(_NUM_TIMINGS), enumerate(computations)):
            if repeat >= (2 if is_cpu(self.device) else 3) and repeat * sum(found) > _ENOUGH_S:
                break
            try:
                torch.set_num_threads(1)
                synchronize(self.device)
                started_s = clock()
                compute()
                synchronize(self.device)
                found[number] = max(min(found[number], clock() - started_s), 1e-9)
            except _KERNEL_ERRORS as error:
                if is_out_of_memory(error):
                    raise
            finally:
                torch.set_num_threads(num_threads)
        return found


def _layer_sizes(shape: ModelSpec) -> tuple[int, int, int]:
    """What the memory of a timing grows with: the width, the weights, and the activations."""
    activations = _MAX_TIMED_TOKENS * layer_activation_bytes(shape, is_cpu=True)
    activations += attention_bytes(shape, _MAX_TIMED_TOKENS, is_cpu=True, is_fused=True)
    return shape.hidden_size, shape.layer_parameters, activations


def _random_tokens(num_sequences: int, length: int, *, seed: int = 0) -> Tensor:
    return torch.randint(_VOCABULARY, (num_sequences, length + 1), generator=torch.Generator().manual_seed(seed))


def _reference_gradient(model: LanguageModel, tokens: Tensor, *, noise: float = 0.0) -> Tensor:
    """The flat gradient. `noise` is a relative error that the weights get first."""
    for name in quantizable_weights(model):
        if (matrix := FrozenMatrix.named(model, name)).scales is not None:
            FrozenMatrix(
                dequantize_nf4.reference(matrix.values, matrix.scales, torch.float32).view(matrix.shape)
            ).assign(model, name)
    gradient = FlatParameters(model.float()).new_gradient()
    generator = torch.Generator().manual_seed(0)
    for parameter in model.parameters() if noise else ():
        parameter.data *= 1 + noise * torch.randn(parameter.shape, generator=generator)
    for row in (row[None] for batch in one_per_row(tokens) for row in batch):
        torch.autograd.backward(model.loss(row) * num_targets(row) / num_targets(tokens))
    if not 0 < gradient.norm() < math.inf:
        raise DataError("the CPU's gradient is zero or not finite")
    return gradient


def _largest_error(flat: FlatParameters, found: Tensor, expected: Tensor) -> float:
    errors, norms = (
        torch.stack([*map(torch.norm, flat.views(vector).values())]) for vector in (found - expected, expected)
    )
    # Some gradients are zero but for rounding, such as that of the keys' bias.
    return float((errors / norms.clamp(min=0.01 * float(norms.mean()))).max())
