"""How the tensors of a GGUF file differ from the weights in `transformers`.

Each weight is seen as one matrix, or as one matrix for each expert. A vector is a matrix with one row. A layout says how
one tensor is made from such matrices, and can undo that. So an export can be read back and measured.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

Settings = Mapping[str, Any]
ROWS = 0
COLUMNS = 1


@dataclass(frozen=True, slots=True, kw_only=True)
class TensorLayout:
    """One tensor of the file.

    Attributes:
        name: llama.cpp's name, or a name that the package `gguf` can translate.
        is_transposed: `transformers` keeps the matrices as [inputs, outputs]. `dim` refers to the transposed ones.
        order: the rows or columns, according to `dim`, that the tensor takes. None takes all as they are.
        offset: is added to the values.
        is_decay: the file has -exp(x) instead of x.
    """

    name: str
    is_transposed: bool = False
    dim: int = ROWS
    order: Tensor | None = None
    offset: float = 0.0
    is_decay: bool = False

    @property
    def moves_values(self) -> bool:
        """Whether a whole matrix is needed at once."""
        return self.is_transposed or self.order is not None

    def shape(self, weight: torch.Size) -> torch.Size:
        """The tensor's shape, for a weight of this shape."""
        sizes = [*matrices_shape(weight)]
        if self.is_transposed:
            sizes[-2:] = sizes[-1], sizes[-2]
        if self.order is not None:
            sizes[self.dim - 2] = len(self.order)
        return torch.Size(sizes)

    def to_file(self, matrix: Tensor) -> Tensor:
        """The tensor's values for a matrix in fp32. Unless `moves_values`, that may be any part of the weight."""
        matrix = matrix.T if self.is_transposed else matrix
        matrix = matrix if self.order is None else matrix.index_select(self.dim, self.order)
        return -matrix.exp() if self.is_decay else matrix + self.offset if self.offset else matrix

    def original_values(self, values: Tensor) -> Tensor:
        """Undo `offset` and `is_decay`."""
        return (-values).log() if self.is_decay else values - self.offset

    def put_back(self, values: Tensor, *, matrix: Tensor) -> None:
        """Write the result of `original_values` to its places in a matrix of the weight."""
        target = matrix.T if self.is_transposed else matrix
        if self.order is None:
            target.copy_(values)
        else:
            target.index_copy_(self.dim, self.order, values)


def matrices_shape(weight: torch.Size) -> torch.Size:
    """A convolution [channels, 1, width] is one matrix. Other shapes stay."""
    return torch.Size((weight[0], weight[2])) if len(weight) == 3 and weight[1] == 1 else weight


def head_dim(settings: Settings) -> int:
    """The width of one attention head."""
    return int(settings.get("head_dim") or settings["hidden_size"] // settings["num_attention_heads"])


def plain_layouts(settings: Settings, name: str, shape: torch.Size) -> list[TensorLayout]:
    """The tensors for a weight of most families. `transformers` keeps two matrices of each expert in one."""
    if name.endswith("experts.gate_up_proj"):
        halves = torch.arange(shape[1]).chunk(2)
        return [
            TensorLayout(name=_expert_tensor(name, part), order=rows)
            for part, rows in zip(("gate", "up"), halves, strict=True)
        ]
    return [TensorLayout(name=_expert_tensor(name, "down") if name.endswith("experts.down_proj") else name)]


def llama_layouts(settings: Settings, name: str, shape: torch.Size) -> list[TensorLayout]:
    """`transformers` rotates row i of a head with row i + height / 2. llama.cpp's Llama rotates neighbours."""
    if name.endswith(("q_proj.weight", "k_proj.weight")):
        order = torch.arange(shape[0]).view(-1, 2, head_dim(settings) // 2).transpose(1, 2).flatten()
        return [TensorLayout(name=name, order=order)]
    return plain_layouts(settings, name.replace("block_sparse_moe.router", "mlp.gate"), shape)


def gemma3_layouts(settings: Settings, name: str, shape: torch.Size) -> list[TensorLayout]:
    """`transformers` adds 1 to the weights of the norms when it computes."""
    return [TensorLayout(name=name, offset=float(name.endswith("norm.weight")))]


def gemma4_layouts(settings: Settings, name: str, shape: torch.Size) -> list[TensorLayout]:
    """Its scales have names that the package `gguf` does not know."""
    scales = {
        "router.scale": "ffn_gate_inp.scale",
        "router.per_expert_scale": "ffn_down_exps.scale",
        "layer_scalar": "layer_output_scale.weight",
    }
    found = [TensorLayout(name=_in_layer(name, new)) for old, new in scales.items() if name.endswith(old)]
    return found or plain_layouts(settings, name, shape)


def gpt_oss_layouts(settings: Settings, name: str, shape: torch.Size) -> list[TensorLayout]:
    """The matrices of its experts are transposed, and the outputs of their gate and up matrices alternate."""
    if ".experts." not in name:
        return [TensorLayout(name=f"{name}.weight" if name.endswith("sinks") else name)]
    is_bias = name.endswith("_bias")
    outputs = torch.arange(shape[-1])
    parts = {"gate": outputs[::2], "up": outputs[1::2]} if "gate_up" in name else {"down": outputs}
    return [
        TensorLayout(
            name=_expert_tensor(name, part, "bias" if is_bias else "weight"),
            is_transposed=not is_bias,
            dim=COLUMNS if is_bias else ROWS,
            order=order,
        )
        for part, order in parts.items()
    ]


def qwen3_5_layouts(settings: Settings, name: str, shape: torch.Size) -> list[TensorLayout]:
    """In linear attention, several value heads share a key head. `transformers` keeps those value heads together, and
    llama.cpp takes one for each key head in turn. The norms of the other layers are like those of Gemma 3."""
    part = name.partition(".linear_attn.")[2]
    if not part and name.endswith("norm.weight"):
        return gemma3_layouts(settings, name, shape)
    if part in ("", "norm.weight"):
        return plain_layouts(settings, name, shape)
    num_heads = settings["linear_num_value_heads"]
    width = 1 if part.startswith(("A_log", "dt_bias", "in_proj_a", "in_proj_b")) else settings["linear_value_head_dim"]
    dim = COLUMNS if len(shape) == 1 or part == "out_proj.weight" else ROWS
    order = torch.arange(shape[0] if dim == ROWS else shape[-1])
    values = order[-num_heads * width :]  # the rows of queries and keys come first, if there are any
    values[:] = values.view(settings["linear_num_key_heads"], -1, width).transpose(0, 1).flatten().clone()
    name = _in_layer(name, "ssm_dt.bias") if part == "dt_bias" else name
    return [TensorLayout(name=name, dim=dim, order=order, is_decay=part == "A_log")]


def _in_layer(weight: str, name: str) -> str:
    """llama.cpp's name for a tensor in the same layer as a weight, whose name has the layer's number third."""
    return f"blk.{weight.split('.')[2]}.{name}"


def _expert_tensor(weight: str, part: str, kind: str = "weight") -> str:
    return _in_layer(weight, f"ffn_{part}_exps.{kind}")
