"""Layer streaming: a model computes on a device that has no room for its frozen weights. In inference, all weights are frozen.
Trained layers can be streamed too (model/training/offloading.py).

The frozen matrices begin as views of mapped files (model/training/weight_files.py). `place` copies them to the device, except
for those of the streamed layers. While one of these layers computes, a thread prefetches the next one, in the forward and in
the backward pass. The system's page cache decides whether it comes from RAM or from the disk.

- A CPU computes directly on the mapped files, so it needs no buffers, and its threads can be in different layers.
- A GPU has two buffers, which the streamed layers use in turn. A layer's parameters always point to its buffer, so autograd
  and the compiler notice nothing. The layers' inputs wait for the backward pass in RAM. So a micro-batch can have
  enough tokens to hide the copying.

Frozen embeddings stay in their files as soon as any layer is streamed. The head does so only if all layers are, because the loss
reads it twice for each chunk of positions, and a GPU waits for those copies.
"""

import contextlib
import copy
import functools
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

import torch
from torch import Tensor, nn

from kernels.frozen_matrix import SCALES_SUFFIX, FrozenMatrix, are_adjacent
from model.architectures.language_model import ModelPart
from model.architectures.layers.checkpointing import HEAP_LIMIT
from model.architectures.layers.linear import joined_layers
from model.architectures.lora import quantizable_weights
from model.hardware.devices import has_own_memory, is_cpu
from model.hardware.kept_weights import NO_KEPT_WEIGHTS, KeptWeights
from model.hardware.mapped_memory import read_pages, release_pages

_NUM_BUFFERS = 2
_PINNED_CHUNK_BYTES = 4 << 20
"""torch rounds pinned memory up to a power of two, and reuses it only for the same size. Equal chunks suit any batch."""


def frozen_matrices(model: ModelPart) -> set[Tensor]:
    """The large frozen tensors, which are used as they are stored. All other parameters are converted to fp32."""
    in_layers = [matrix for layer in model.layers for matrix in _layer_matrices(layer).values()]
    embeddings = [module.get_parameter("weight") for module in model.embeddings]
    return {weight for weight in (*in_layers, *embeddings) if not weight.requires_grad}


def _layer_matrices(layer: nn.Module) -> dict[str, Tensor]:
    matrices = quantizable_weights(layer)
    return matrices | {
        name: scales for name, scales in layer.named_buffers() if name.removesuffix(SCALES_SUFFIX) in matrices
    }


def _streamed_layers(model: ModelPart, num_streamed: int) -> list[nn.Module]:
    """The layers to stream. They are spread evenly, so that the layers between them give more time for each copy."""
    layers = model.layers
    return [layers[number * len(layers) // num_streamed] for number in range(num_streamed)]


def _streamed_embeddings(model: ModelPart, num_streamed: int) -> list[nn.Module]:
    frozen = [module for module in model.embeddings if not module.get_parameter("weight").requires_grad]
    if num_streamed == len(model.layers):
        return frozen
    return [module for module in frozen if num_streamed and module.weight is not model.head_weight]


def streamed_tensors(model: ModelPart, num_streamed: int) -> set[Tensor]:
    """The tensors that do not move to the device, if this many layers are streamed."""
    in_layers = (
        matrix for layer in _streamed_layers(model, num_streamed) for matrix in _layer_matrices(layer).values()
    )
    outside = (tensor for module in _streamed_embeddings(model, num_streamed) for _, tensor in _own_tensors(module))
    return {*in_layers, *outside}


def resident_matrices(model: ModelPart, num_streamed: int) -> set[Tensor]:
    """The frozen matrices that move to the device, if this many layers are streamed."""
    return frozen_matrices(model) - streamed_tensors(model, num_streamed)


def buffer_groups(model: ModelPart, num_streamed: int) -> list[list[Tensor]]:
    """The groups of tensors that share their memory on a GPU."""
    groups: dict[object, list[Tensor]] = {}
    for number, layer in enumerate(_streamed_layers(model, num_streamed)):
        for name, tensor in _layer_matrices(layer).items():
            groups.setdefault((number % _NUM_BUFFERS, name, tensor.shape, tensor.dtype), []).append(tensor)
    return [*groups.values()]


def place(
    model: ModelPart,
    device: torch.device,
    *,
    num_streamed: int = 0,
    frozen_dtype: Callable[[torch.dtype], torch.dtype] = lambda stored: stored,
    unmoved: Iterable[Tensor] = (),
    kept: KeptWeights = NO_KEPT_WEIGHTS,
) -> LayerStream | None:
    """Move a model from RAM and its mapped files to a device. Afterwards it cannot be moved or copied.

    Args:
        num_streamed: the number of layers to stream.
        frozen_dtype: gives the dtype on the device for that of a frozen matrix.
        unmoved: further tensors that stay in their files.
        kept: may have copies of the frozen matrices, and gets those that are made here.

    Returns:
        What streams the layers, if any are streamed.
    """
    frozen = frozen_matrices(model)
    layers = _streamed_layers(model, num_streamed)
    stored = [[*_layer_matrices(layer).values()] for layer in layers]

    def dtype_of(tensor: Tensor) -> torch.dtype:
        return frozen_dtype(tensor.dtype) if tensor in frozen else tensor.dtype

    placed = {tensor: tensor for tensor in (*streamed_tensors(model, num_streamed), *unmoved)}
    sharers = {} if is_cpu(device) else {group[0]: group for group in buffer_groups(model, num_streamed)}
    for joined in [*_joined_tensors(model), *([tensor] for tensor in sharers)]:
        if any(tensor.dtype != joined[0].dtype for tensor in joined):
            continue
        if all(tensor in sharers for tensor in joined):
            for tensor, buffer in _adjacent(joined, device, dtype_of(joined[0])):
                placed |= {sharer: _like(sharer, buffer.detach()) for sharer in sharers.pop(tensor)}
        elif all(tensor in frozen and tensor not in placed for tensor in joined):
            placed |= _move_frozen(joined, device, dtype_of(joined[0]), kept)
    for module in model.modules():
        for name, tensor in _own_tensors(module):
            if tensor in frozen and tensor not in placed:
                placed |= _move_frozen([tensor], device, dtype_of(tensor), kept)
            elif tensor not in placed:
                placed[tensor] = _like(tensor, tensor.detach().to(device))
                release_pages(tensor)
            setattr(module, name, placed[tensor])
    if not layers:
        return None
    stream = _CpuLayerStream(stored) if is_cpu(device) else GpuLayerStream(stored, placed, device)
    offloader = _InputOffloader(device) if has_own_memory(device) else None
    for number, layer in enumerate(layers):
        forward = functools.partial(offloader.call, layer.forward) if offloader else layer.forward
        vars(layer)["forward"] = functools.partial(_streamed_forward, stream, number, forward)
    for module in _streamed_embeddings(model, num_streamed):
        if isinstance(module, nn.Embedding):
            vars(module)["forward"] = functools.partial(_forward_on_cpu, module.forward, device)
    return stream


def _move_frozen(
    tensors: Sequence[Tensor], device: torch.device, dtype: torch.dtype, kept: KeptWeights
) -> dict[Tensor, Tensor]:
    """The copy of each tensor on the device, where they are adjacent."""
    copies = [kept.take(tensor, device, dtype) for tensor in tensors]
    is_kept = all(copy is not tensor and copy.dtype == dtype for copy, tensor in zip(copies, tensors, strict=True))
    if not (is_kept and are_adjacent([*map(FrozenMatrix, copies)])):
        copies = [part.copy_(source.detach()) for source, part in _adjacent(copies, device, dtype)]
    moved = {}
    for tensor, on_device in zip(tensors, copies, strict=True):
        kept.put(tensor, on_device)
        release_pages(tensor)
        moved[tensor] = _like(tensor, on_device)
    return moved


def _joined_tensors(model: ModelPart) -> list[Sequence[Tensor]]:
    """The weights of each group of layers that are one matmul, and their scales."""
    matrices = ([layer.matrix for layer in layers] for layers in joined_layers(model) if len(layers) > 1)
    groups = (tensors for group in matrices for tensors in zip(*group, strict=True))
    return [tensors for tensors in groups if all(tensor is not None for tensor in tensors)]


def _adjacent(tensors: Sequence[Tensor], device: torch.device, dtype: torch.dtype) -> Iterator[tuple[Tensor, Tensor]]:
    """Each tensor, with its part of one empty tensor."""
    sizes = [*map(len, tensors)]
    parts = torch.split(torch.empty(sum(sizes), *tensors[0].shape[1:], dtype=dtype, device=device), sizes)
    return zip(tensors, parts, strict=True)


def shallow_copy[M: ModelPart](model: M) -> M:
    """A copy that shares the model's tensors."""
    return copy.deepcopy(model, {id(tensor): tensor for tensor in (*model.parameters(), *model.buffers())})


def gpu_bytes(model: ModelPart, num_streamed: int) -> int:
    """The memory that `place` takes on a GPU."""
    resident = {*model.parameters(), *model.buffers()} - streamed_tensors(model, num_streamed)
    buffers = (group[0] for group in buffer_groups(model, num_streamed))
    return sum(tensor.nbytes for tensor in (*resident, *buffers))


def _own_tensors(module: nn.Module) -> list[tuple[str, Tensor]]:
    options = {"recurse": False, "remove_duplicate": False}
    return [*module.named_parameters("", **options), *module.named_buffers("", **options)]


def _like(old: Tensor, values: Tensor) -> Tensor:
    return nn.Parameter(values, old.requires_grad) if isinstance(old, nn.Parameter) else values


class _CpuLayerStream:
    """Reads the next layer into the page cache, and releases the previous one."""

    def __init__(self, stored: Sequence[Sequence[Tensor]]) -> None:
        self._stored = dict(enumerate(stored))
        self._reader = ThreadPoolExecutor(1, thread_name_prefix="prefetch")

    def prepare(self, number: int, direction: int) -> None:
        """Call this before a layer computes. `direction` is 1 in the forward pass, and −1 in the backward pass."""
        HEAP_LIMIT.enforce()
        self._reader.submit(
            self._move_on, self._stored.get(number - direction, ()), self._stored.get(number + direction, ())
        )

    @staticmethod
    def _move_on(previous: Iterable[Tensor], following: Iterable[Tensor]) -> None:
        for tensor in previous:
            release_pages(tensor)
        for tensor in following:
            read_pages(tensor)


class GpuLayerStream:
    """Copies the next layer into the buffer of the previous one. Only one pass may run at a time.

    Args:
        placed: for each stored tensor, its buffer.
    """

    def __init__(self, stored: Sequence[Sequence[Tensor]], placed: dict[Tensor, Tensor], device: torch.device) -> None:
        # Autograd does not see writes to `data`. That is safe, because a layer is copied again for its backward pass.
        self._copies = [[(tensor, placed[tensor].data) for tensor in layer] for layer in stored]
        self._device = device
        self._gpu = torch.get_device_module(device)
        self._copy_stream = self._gpu.Stream(device) if hasattr(self._gpu, "Stream") else None  # Apple's GPUs have none
        self._reader = ThreadPoolExecutor(1, thread_name_prefix="prefetch")
        self._layer_in_buffer: dict[int, int] = {}
        self._copy_to_buffer: dict[int, Future[None]] = {}
        self._values_of: Callable[[Tensor], Tensor] = Tensor.detach

    def restart(self, values_of: Callable[[Tensor], Tensor] = Tensor.detach) -> None:
        """Forget what the buffers hold. From now on, they get `values_of` each stored tensor."""
        for pending in self._copy_to_buffer.values():
            with contextlib.suppress(Exception):  # no pass has needed this copy
                pending.result()
        self._copy_to_buffer.clear()
        self._layer_in_buffer.clear()
        self._values_of = values_of

    def prepare(self, number: int, direction: int) -> None:
        """Wait until a layer is on the GPU. See `_CpuLayerStream.prepare`."""
        self._start_copy(number)
        self._start_copy(number + direction)
        buffer = number % _NUM_BUFFERS
        if pending := self._copy_to_buffer.pop(buffer, None):
            del self._layer_in_buffer[buffer]  # if the copy has failed, the next pass must repeat it
            pending.result()
            self._layer_in_buffer[buffer] = number

    def _start_copy(self, number: int) -> None:
        buffer = number % _NUM_BUFFERS
        if not 0 <= number < len(self._copies) or self._layer_in_buffer.get(buffer) == number:
            return
        if self._copy_stream is None:
            self._layer_in_buffer.pop(buffer, None)  # a failed copy leaves parts of two layers
            self._copy(number)
        else:
            buffer_is_free = self._gpu.current_stream(self._device).record_event()
            self._copy_to_buffer[buffer] = self._reader.submit(self._copy_after, buffer_is_free, number)
        self._layer_in_buffer[buffer] = number

    def _copy_after(self, event: Any, number: int) -> None:
        assert self._copy_stream is not None
        self._copy_stream.wait_event(event)
        with self._gpu.stream(self._copy_stream):
            self._copy(number)

    def _copy(self, number: int) -> None:
        for stored, buffer in self._copies[number]:
            # This blocks only the calling thread, until the values are on the GPU.
            buffer.copy_(self._values_of(stored))
            release_pages(stored)


LayerStream = _CpuLayerStream | GpuLayerStream


def _streamed_forward(
    stream: LayerStream,
    number: int,
    forward: Callable[..., Any],
    /,
    *arguments: Any,
    **options: Any,
) -> Any:
    stream.prepare(number, 1)
    output = forward(*arguments, **options)
    # Autograd runs operations in the reverse of their order, so all later layers are done when this hook is called.
    for value in output if isinstance(output, tuple | list) else [output]:
        if isinstance(value, Tensor) and value.requires_grad and not any(value is given for given in arguments):
            value.register_hook(lambda _: stream.prepare(number, -1))  # type: ignore[no-untyped-call]
    return output


def _to_pinned_chunk(chunk: Tensor) -> Tensor:
    if chunk.nbytes == _PINNED_CHUNK_BYTES:
        return chunk.to("cpu", non_blocking=True)
    pinned = torch.empty(_PINNED_CHUNK_BYTES // chunk.itemsize, dtype=chunk.dtype).pin_memory()
    return pinned[: len(chunk)].copy_(chunk, non_blocking=True)


class _OffloadedInput:
    """A contiguous tensor of a GPU, in pinned memory. It is copied on `stream`, so neither the CPU nor the GPU waits.

    Attributes:
        wait: makes the GPU's later work wait for the latest copy. The copied VRAM must not be freed before that.
    """

    def __init__(self, tensor: Tensor, stream: Any, previous: _OffloadedInput | None) -> None:
        self._allocate = functools.partial(torch.empty, tensor.shape, dtype=tensor.dtype, device=tensor.device)
        self._stream = stream
        self._previous = previous
        self._prefetched: Tensor | None = None
        with self._copying(tensor) as chunks:
            self._pinned = [*map(_to_pinned_chunk, chunks)]

    def restore(self) -> Tensor:
        """The tensor on the GPU. This also prefetches the previous input, which the backward pass needs next."""
        tensor = self._prefetch()
        self.wait()
        self._prefetched = None
        if self._previous is not None:
            self._previous._prefetch()
        return tensor

    def _prefetch(self) -> Tensor:
        if self._prefetched is None:
            self._prefetched = self._allocate()
            with self._copying(self._prefetched) as chunks:
                for chunk, pinned in zip(chunks, self._pinned, strict=True):
                    chunk.copy_(pinned, non_blocking=True)
        return self._prefetched

    @contextlib.contextmanager
    def _copying(self, tensor: Tensor) -> Iterator[Sequence[Tensor]]:
        gpu = torch.get_device_module(tensor.device)
        computing = gpu.current_stream(tensor.device)
        self._stream.wait_event(computing.record_event())
        with gpu.stream(self._stream):
            yield torch.split(tensor.detach().view(-1), _PINNED_CHUNK_BYTES // tensor.itemsize)
        # As a finalizer, it also runs if a failed pass frees a prefetched tensor.
        self.wait = weakref.finalize(self, computing.wait_event, self._stream.record_event())


class _InputOffloader:
    """Lets autograd keep the inputs of a GPU's layers in RAM."""

    def __init__(self, device: torch.device) -> None:
        self._stream = torch.get_device_module(device).Stream(device)
        self._latest: Callable[[], _OffloadedInput | None] = lambda: None

    def call(self, forward: Callable[..., Any], /, *arguments: Any, **options: Any) -> Any:
        """Run a layer while its input is copied. Compiled code calls `pack` only at its end, too late to start the copy."""
        if not (torch.is_grad_enabled() and arguments and arguments[0].is_contiguous()):
            return forward(*arguments, **options)
        input = _OffloadedInput(arguments[0], self._stream, self._latest())
        self._latest = weakref.ref(input)
        offloaded = {_view_key(arguments[0]): input}

        def pack(tensor: Tensor) -> Tensor | _OffloadedInput:
            return offloaded.get(_view_key(tensor), tensor.detach())

        def unpack(packed: Tensor | _OffloadedInput) -> Tensor:
            return packed if isinstance(packed, Tensor) else packed.restore()

        try:
            with torch.autograd.graph.saved_tensors_hooks(pack, unpack):
                return forward(*arguments, **options)
        finally:
            input.wait()
            offloaded.clear()  # autograd keeps the hooks, and the key holds the GPU's memory


def _view_key(tensor: Tensor) -> object:
    return tensor.untyped_storage(), tensor.storage_offset(), tensor.shape, tensor.stride()


def _forward_on_cpu(forward: Callable[..., Tensor], device: torch.device, /, *arguments: Any, **options: Any) -> Tensor:
    def on_cpu(value: object) -> object:
        return value.cpu() if isinstance(value, Tensor) else value

    return forward(*map(on_cpu, arguments), **{name: on_cpu(value) for name, value in options.items()}).to(device)
