"""A decoder for the model families Llama, Mistral, Qwen 2 and Qwen 3.

All have RMSNorm, rotary positions, grouped-query attention, SwiGLU, and a tied or untied head. Parameter names and
shapes are exactly those of Hugging Face's classes, so checkpoints need no conversion. The results agree with these
classes to fp32 rounding. A model can be split into stages, whose parameters have the same names as in the full model.

The parts of a layer are in model/architectures/layers/.

B sequences, T tokens, V vocabulary, W width.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional as F

from model.architectures.compiling import LayerCompiler
from model.architectures.layers.attention import Attention, KeyValueCache
from model.architectures.layers.attention_mask import Mask, attention_mask, batch_mask, tree_mask
from model.architectures.layers.checkpointing import reserve_activations, run_checkpointed
from model.architectures.layers.feed_forward import FeedForward
from model.architectures.layers.loss import head_logits, head_loss
from model.architectures.layers.norm import RMSNorm
from model.architectures.layers.packed_attention import fits_kernel, packed_conversations
from model.architectures.layers.prefix_tree import PrefixTree, prefix_tree
from model.architectures.layers.rotary import RotaryTables, rotary_frequencies, rotary_tables
from model.architectures.layers.token_rows import TokenRows, add_token_rows
from model.data.batch_format import packed_positions, token_ids
from protocol.run.manifest import ModelSpec


class DecoderLayer(nn.Module):
    """Attention and feed-forward, each on a normed copy of the residual stream."""

    checkpointing = False
    """Whether this layer uses activation checkpointing. Then the forward pass keeps only the layer's input."""

    def __init__(self, config: ModelSpec, layer: int, compiler: LayerCompiler) -> None:
        super().__init__()
        self._compiler = compiler
        self.self_attn = Attention(config, layer)
        self.mlp = FeedForward(config)
        self.input_layernorm = RMSNorm(config.hidden_size, config.norm_eps)
        self.post_attention_layernorm = RMSNorm(config.hidden_size, config.norm_eps)

    def forward(self, hidden: Tensor, tables: RotaryTables, mask: Mask, cache: KeyValueCache | None) -> Tensor:
        """Transform `hidden` [B, T, W]."""
        if not (self.checkpointing and torch.is_grad_enabled()) or reserve_activations(hidden):
            return self._compiler.call(DecoderLayer.compute, self, hidden, tables, mask, cache)
        # Autocast's cache would keep a 16-bit copy of all weights, and share it with the passes of other threads.
        device = hidden.device.type
        with torch.autocast(device, enabled=torch.is_autocast_enabled(device), cache_enabled=False):
            return self._compiler.call(DecoderLayer.compute_checkpointed, self, hidden, tables, mask, cache)

    def compute(self, hidden: Tensor, tables: RotaryTables, mask: Mask, cache: KeyValueCache | None) -> Tensor:
        """Transform `hidden`, and keep what the backward pass needs."""
        hidden = hidden + self.self_attn(self.input_layernorm(hidden), tables, mask, cache)
        out: Tensor = hidden + self.mlp(self.post_attention_layernorm(hidden))
        return out

    def compute_checkpointed(
        self, hidden: Tensor, tables: RotaryTables, mask: Mask, cache: KeyValueCache | None
    ) -> Tensor:
        """Transform `hidden`, and let the backward pass compute it again. The layer uses no random numbers.

        This is compiled as a whole, so both passes use the same code even if compiling fails between them.
        """
        out: Tensor = run_checkpointed(self.compute, hidden, tables, mask, cache)
        return out


def enable_activation_checkpointing(model: nn.Module) -> bool:
    """Turn on activation checkpointing in all layers, which needs less memory and is slower. Returns False if it is
    already on."""
    layers = [module for module in model.modules() if not getattr(module, "checkpointing", True)]
    for layer in layers:
        vars(layer)["checkpointing"] = True
    return bool(layers)


def _empty_embedding(config: ModelSpec) -> nn.Embedding:
    """An embedding of zeros. Random values would take seconds on the `meta` device, because they import a compiler."""
    zeros = torch.zeros(config.vocab_size, config.hidden_size)
    embedding: nn.Embedding = nn.Embedding.from_pretrained(zeros, freeze=False)  # type: ignore[no-untyped-call]
    return embedding


class _Modules(nn.Module):
    """The modules of a stage that Hugging Face's classes keep under the name `model`."""

    def __init__(self, config: ModelSpec, layers: range, compiler: LayerCompiler, *, has_ends: bool) -> None:
        super().__init__()
        if has_ends:
            self.embed_tokens = _empty_embedding(config)
        self.layers = nn.ModuleDict({str(layer): DecoderLayer(config, layer, compiler) for layer in layers})
        if has_ends:
            self.norm = RMSNorm(config.hidden_size, config.norm_eps)


class Stage(nn.Module):
    """One stage of a model that is split over several peers. Stage 0 has the embedding and some layers, and after the
    last stage it also computes the final norm, the head and the loss. The other stages only have layers.

    Each layer only adds to the residual stream. So a micro-batch may skip a stage, or pass the stages in another order.

    Call `initialise` (initial_weights.py) or load weights before the first use.

    Args:
        config: shape of the full model.
        number: number of this stage, from 0.
        num_stages: number of all stages.
    """

    frequencies: Tensor
    head_rows: TokenRows | None = None
    """The trained rows of a frozen head."""

    def __init__(self, config: ModelSpec, number: int, num_stages: int) -> None:
        super().__init__()
        self.config = config
        self.number = number
        self.compiler = LayerCompiler()
        """Turn it on to compile the layers and the loss."""
        layers = config.stage_layers(num_stages)[number]
        self.model = _Modules(config, layers, self.compiler, has_ends=number == 0)
        if number == 0 and not config.tie_embeddings:
            self.lm_head = nn.Linear(config.hidden_size, config.vocab_size, bias=False)
        self.register_buffer("frequencies", rotary_frequencies(config), persistent=False)

    @property
    def layers(self) -> list[nn.Module]:
        """This stage's layers, in their order."""
        return [*self.model.layers.values()]

    @property
    def embeddings(self) -> list[nn.Module]:
        """The embedding and the head, if this stage has them."""
        return [module for module in self.modules() if type(module) in (nn.Embedding, nn.Linear)]

    @property
    def device(self) -> torch.device:
        """Where the layers compute."""
        return self.frequencies.device

    @property
    def head_weight(self) -> Tensor:
        """The matrix [V, W] that turns hidden states into logits. Stage 0 only."""
        return self.model.embed_tokens.weight if self.config.tie_embeddings else self.lm_head.weight

    def train_token_rows(self, ids: Sequence[int]) -> None:
        """Train these tokens' rows of the frozen embedding and head. Stage 0 only."""
        embeddings = self.embeddings
        vars(self)["head_rows"] = add_token_rows(embeddings[0], embeddings[-1], ids)  # it is no child of this module

    def head_logits(self, normed: Tensor) -> Tensor:
        """The logits [..., V] for a few inputs [..., W] of the head, in fp32 and in RAM. Stage 0 only."""
        return head_logits(normed, self.head_weight, token_rows=self.head_rows)

    def embed(self, tokens: Tensor) -> Tensor:
        """Hidden states [B, T, W] of int64 `tokens` [B, T], which may be marked (model/data/batch_format.py). Stage 0 only."""
        hidden: Tensor = self.model.embed_tokens(token_ids(tokens)).float()  # frozen weights may have 16 bits
        return hidden

    def forward(self, hidden: Tensor, cache: KeyValueCache | None = None, *, positions: Tensor | None = None) -> Tensor:
        """Send hidden states [B, T, W] through this stage's layers. They follow the cached tokens.

        Args:
            positions: `packed_positions` of the tokens, which keep conversations apart. The rotary embedding does not
                need them, because attention depends only on the distance between two tokens.
        """
        start = cache.num_tokens if cache is not None else 0
        end = start + hidden.shape[1]
        assert end <= self.config.max_sequence_tokens, "more tokens than max_sequence_tokens"
        tables = rotary_tables(self.frequencies, torch.arange(start, end, device=self.device))
        window = self.config.sliding_window
        mask: Mask = None
        if positions is not None and fits_kernel(self.config.head_dim):
            mask = packed_conversations(positions, window=window)
        mask = mask or attention_mask(hidden, positions=positions, window=window, num_cached=start)
        if self.compiler.is_on and torch.is_grad_enabled() and not hidden.requires_grad:
            # With adapters, the first layer would otherwise need compiled code of its own.
            hidden = hidden.detach().requires_grad_()
        for layer in self.model.layers.values():
            hidden = layer(hidden, tables, mask, cache)
        if cache is not None:
            cache.num_tokens = end
        return hidden

    def forward_batch(self, hidden: Tensor, tokens: Tensor) -> Tensor:
        """Send the hidden states [B, T, W] of a batch through this stage's layers. The result is valid only for the tokens
        that the loss depends on.

        Args:
            tokens: int64 [B, T + 1] in RAM. They show the conversations and their common prompts. Any values are safe.
        """
        if hidden.is_cpu and not self.compiler.is_on and (tree := prefix_tree(tokens)) is not None:
            return tree.expand(self._through_tree(tree.merge(hidden), tree)).view_as(hidden)
        positions = packed_positions(tokens[:, :-1])
        after: Tensor = self(hidden, positions=None if positions is None else positions.to(hidden.device))
        return after

    def _through_tree(self, hidden: Tensor, tree: PrefixTree) -> Tensor:
        """Send the hidden states [1, U, W] of the U tokens of `tree` through the layers."""
        tables = rotary_tables(self.frequencies, tree.positions)
        mask = tree_mask(hidden, tree, window=self.config.sliding_window)
        for layer in self.layers:
            hidden = layer(hidden, tables, mask, None)
        return hidden

    def final_loss(self, hidden: Tensor, targets: Tensor) -> Tensor:
        """Mean cross entropy in nats per token. Stage 0 only.

        Args:
            hidden: output of the last stage of the path, [B, T, W].
            targets: int64 [B, T]. Negative ones do not count.
        """
        normed = self.model.norm(hidden).flatten(0, 1)
        return head_loss(normed, self.head_weight, targets.reshape(-1), self.compiler, token_rows=self.head_rows)


class BatchToken(NamedTuple):
    """A token in one of several texts. `text` is the number of that text, or −1 in a prefix that is common to all."""

    id: int
    text: int
    position: int


class Transformer(Stage):
    """The whole language model, as a single stage."""

    reads_layers_once = True
    """Whether a micro-batch streams each layer only once in each direction, even if it has several `passes`."""

    def __init__(self, config: ModelSpec) -> None:
        super().__init__(config, 0, 1)

    def logits(self, tokens: Tensor, cache: KeyValueCache | None = None) -> Tensor:
        """Logits [B, T, V] of int64 `tokens` [B, T] that are not packed, fp32 outside autocast."""
        weight = self.head_weight.float()
        if self.head_rows is not None:
            weight = weight.index_copy(0, *self.head_rows.added_to(weight))
        return F.linear(self.model.norm(self(self.embed(tokens), cache)), weight)

    def reader(self, max_tokens: int) -> Callable[[list[int]], Tensor]:
        """A function that reads the next tokens of one text, and returns the logits [V] of the token after them. The text
        may have `max_tokens` tokens."""
        device = self.device
        cache = KeyValueCache(self.config, max_tokens=max_tokens, device=device)

        @torch.no_grad()
        def read(tokens: list[int]) -> Tensor:
            hidden = self(self.embed(torch.tensor([tokens], device=device)), cache)
            return self.head_logits(self.model.norm(hidden[0, -1]))

        return read

    def batch_reader(self, max_tokens: int) -> Callable[[list[BatchToken]], Tensor]:
        """Like `reader`, for several texts with `max_tokens` tokens in all. For N tokens, the function returns the input
        [N, W] of the head. The texts share one cache, so they need no padding, and a common prefix is computed once."""
        device = self.device
        cache = KeyValueCache(self.config, max_tokens=max_tokens, device=device)
        seen: list[BatchToken] = []

        @torch.no_grad()
        def read(tokens: list[BatchToken]) -> Tensor:
            new = slice(len(seen), None)
            seen.extend(tokens)
            ids, texts, positions = torch.tensor(seen, device=device).unbind(dim=1)
            hidden = self.embed(ids[None, new])
            tables = rotary_tables(self.frequencies, positions[new])
            mask = batch_mask(hidden, texts=texts, positions=positions, window=self.config.sliding_window)
            for layer in self.layers:
                hidden = layer(hidden, tables, mask, cache)
            cache.num_tokens = len(seen)
            normed: Tensor = self.model.norm(hidden[0])
            return normed

        return read

    def passes(self, tokens: Tensor) -> list[Tensor]:
        """The batches that `loss` computes for `tokens`, each in one forward pass."""
        return [tokens]

    def loss(self, tokens: Tensor) -> Tensor:
        """Mean cross entropy, in nats per token, of predicting tokens 1…T from tokens 0…T−1.

        Args:
            tokens: int64 [B, T + 1]. Negative ones do not count in the loss, and packed conversations do not see
                each other (model/data/batch_format.py).

        Returns:
            A scalar that can be differentiated.
        """
        inputs = tokens[:, :-1]
        if not self.compiler.is_on and (tree := prefix_tree(tokens)) is not None:
            hidden = tree.expand(self._through_tree(self.embed(tree.ids[None]), tree))
        else:
            hidden = self(self.embed(inputs), positions=packed_positions(inputs))
        return self.final_loss(hidden, tokens[:, 1:])


def trained_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """The parameters that are trained, by name: all, or only the adapters (model/architectures/lora.py). Tied ones appear once."""
    return {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
