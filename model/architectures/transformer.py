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

from kernels.graphs import upload
from model.architectures.activation_memory import MAX_BLOCKED_TOKENS
from model.architectures.layers.attention import Attention, KeyValueCache
from model.architectures.layers.attention_mask import Mask, attention_mask, batch_mask, tree_mask
from model.architectures.layers.checkpointing import reserve_activations, run_checkpointed, run_tiled
from model.architectures.layers.feed_forward import FeedForward
from model.architectures.layers.loss import HeadInput, HeadLoss, head_logits, head_loss, next_token_loss
from model.architectures.layers.norm import RMSNorm
from model.architectures.layers.packed_attention import PackedConversations, takes_starts
from model.architectures.layers.rotary import RotaryTables, rotary_frequencies, rotary_tables
from model.architectures.layers.token_rows import TokenRows, add_token_rows
from model.data.batch_format import token_ids
from model.data.batches import num_targets
from model.data.planning import Batch, Layout, plan_batch, trained_positions
from protocol.run.manifest import ModelSpec


class DecoderLayer(nn.Module):
    """Attention and feed-forward, each on a normed copy of the residual stream."""

    checkpointing = False
    """Whether this layer uses activation checkpointing. Then the forward pass keeps only the layer's input."""
    tiling = False
    """Whether activation checkpointing computes the feed-forward layer in tiles."""

    def __init__(self, config: ModelSpec, layer: int) -> None:
        super().__init__()
        self.self_attn = Attention(config, layer)
        self.mlp = FeedForward(config)
        self.input_layernorm = RMSNorm(config.hidden_size, config.norm_eps)
        self.post_attention_layernorm = RMSNorm(config.hidden_size, config.norm_eps)

    def forward(self, hidden: Tensor, tables: RotaryTables, mask: Mask, cache: KeyValueCache | None) -> Tensor:
        """Transform `hidden` [B, T, W]."""
        if not (self.checkpointing and torch.is_grad_enabled()) or reserve_activations(hidden):
            return self.compute(hidden, tables, mask, cache)
        # Autocast's cache would keep a 16-bit copy of all weights, and share it with the passes of other threads.
        device = hidden.device.type
        with torch.autocast(device, enabled=torch.is_autocast_enabled(device), cache_enabled=False):
            if self.tiling:
                rows, addend = run_tiled(self._attend, self.mlp, hidden, tables, mask, cache)
                return rows.view_as(hidden) + addend.view_as(hidden)
            out: Tensor = run_checkpointed(self.compute, hidden, tables, mask, cache)
        return out

    def compute(self, hidden: Tensor, tables: RotaryTables, mask: Mask, cache: KeyValueCache | None) -> Tensor:
        """Transform `hidden`, and keep what the backward pass needs."""
        rows, normed = self._attend(hidden, tables, mask, cache)
        out: Tensor = rows.view_as(hidden) + self.mlp(normed).view_as(hidden)  # FSDP2 takes no view as the result
        return out

    def _attend(
        self, hidden: Tensor, tables: RotaryTables, mask: Mask, cache: KeyValueCache | None
    ) -> tuple[Tensor, Tensor]:
        """The residual stream [B · T, W] after attention, and the input of the feed-forward layer."""
        rows, normed = self.input_layernorm.of_sum(hidden.flatten(0, 1), None)
        return self.post_attention_layernorm.of_sum(rows, self.self_attn(normed, len(hidden), tables, mask, cache))


def enable_tiling(model: nn.Module) -> None:
    """Turn on `DecoderLayer.tiling` in all layers, or that of a wrapped model."""
    for module in model.modules():
        if hasattr(module, "tiling"):
            vars(module)["tiling"] = True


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

    def __init__(self, config: ModelSpec, layers: range, *, has_ends: bool) -> None:
        super().__init__()
        if has_ends:
            self.embed_tokens = _empty_embedding(config)
        self.layers = nn.ModuleDict({str(layer): DecoderLayer(config, layer) for layer in layers})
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
        layers = config.stage_layers(num_stages)[number]
        self.model = _Modules(config, layers, has_ends=number == 0)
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
        """The logits [..., V] for a few inputs [..., W] of the head, in fp32 and on its device. Stage 0 only."""
        return head_logits(normed, self.head_weight, token_rows=self.head_rows)

    def embed(self, tokens: Tensor) -> Tensor:
        """Hidden states [B, T, W] of int64 `tokens` [B, T], which may be marked (model/data/batch_format.py). Stage 0 only."""
        hidden: Tensor = self.model.embed_tokens(token_ids(tokens)).float()  # frozen weights may have 16 bits
        return hidden

    def forward(self, hidden: Tensor, cache: KeyValueCache | None = None) -> Tensor:
        """Send the hidden states [B, T, W] of plain text through this stage's layers. They follow the cached tokens."""
        start = cache.num_tokens if cache is not None else 0
        end = start + hidden.shape[1]
        assert end <= self.config.max_sequence_tokens, "more tokens than max_sequence_tokens"
        mask = attention_mask(hidden, positions=None, window=self.config.sliding_window, num_cached=start)
        hidden = self.through_layers(
            hidden, torch.arange(start, end, device=self.device).expand(len(hidden), -1), mask, cache
        )
        if cache is not None:
            cache.num_tokens = end
        return hidden

    def through_layers(self, hidden: Tensor, positions: Tensor, mask: Mask, cache: KeyValueCache | None) -> Tensor:
        """Send `hidden` [B, T, W] of tokens with the int64 `positions` [B, T] through this stage's layers."""
        tables = rotary_tables(self.frequencies, positions)
        for layer in self.layers:
            hidden = layer(hidden, tables, mask, cache)
        return hidden

    def plan(self, tokens: Tensor, *, has_fixed_shapes: bool = False) -> Batch:
        """The `Batch` for int64 `tokens` [B, T + 1] in RAM, for this device and the current precision."""
        config = self.config
        heads = config.num_heads, config.num_kv_heads
        has_starts = takes_starts(self.device, heads=heads, width=config.head_dim, window=config.sliding_window)
        layout = Layout(
            has_starts=has_starts,
            text_has_starts=0 < config.sliding_window < tokens.shape[1] - 1,
            is_flat=has_starts or self.device.type == "cpu",
            max_masked_tokens=MAX_BLOCKED_TOKENS,
            has_fixed_shapes=has_fixed_shapes,
        )
        return plan_batch(tokens, layout)

    def forward_planned(self, hidden: Tensor, batch: Batch) -> Tensor:
        """Send the hidden states of a batch's `ids` through this stage's layers."""
        if batch.positions is None:
            return self.forward(hidden)
        window = self.config.sliding_window
        mask: Mask
        if batch.starts is not None:
            mask = PackedConversations.of_batch(batch, window=window)
        elif batch.ends is not None:
            mask = tree_mask(hidden, ends=batch.ends, positions=batch.positions, window=window)
        else:
            mask = attention_mask(hidden, positions=batch.positions, window=window, num_cached=0)
        return self.through_layers(hidden, batch.positions, mask, None)

    def forward_batch(self, hidden: Tensor, tokens: Tensor) -> Tensor:
        """Send the hidden states [B, T, W] of sequences through this stage's layers. The result is valid only for the tokens
        that the loss depends on.

        Args:
            tokens: int64 [B, T + 1] in RAM. They show the conversations and their common prompts. Any values are safe.
        """
        batch = self.plan(tokens).to(self.device)
        if batch.places is None:
            return self.forward_planned(hidden, batch)
        places = upload(torch.from_numpy(batch.places), self.device)
        is_kept = (places >= 0)[:, None]
        places = places.clamp(min=0)
        # The copies of a token may differ by rounding, so the layers get their mean.
        counts = hidden.new_zeros(batch.ids.numel(), 1).index_add(0, places, is_kept.to(hidden.dtype))
        sums = hidden.new_zeros(len(counts), hidden.shape[2]).index_add(
            0, places, hidden.flatten(0, 1).where(is_kept, 0.0)
        )
        after = self.forward_planned((sums / counts.clamp(min=1))[None], batch)
        return (after[0].index_select(0, places) * is_kept).view_as(hidden)

    def final_loss(self, hidden: Tensor, targets: Tensor) -> Tensor:
        """Mean cross entropy in nats per token. Stage 0 only.

        Args:
            hidden: output of the last stage of the path, [B, T, W].
            targets: int64 [B, T] in RAM. Negative ones do not count.
        """
        trained, targets = trained_positions(targets)
        trained = None if trained is None else upload(trained, self.device)
        head = self._head_input(hidden, trained)
        return head_loss(head.hidden, head.weight, upload(targets, self.device), token_rows=head.token_rows) / len(
            targets
        )

    def _head_input(self, hidden: Tensor, trained: Tensor | None) -> HeadInput:
        rows = hidden.flatten(0, 1)
        normed = self.model.norm(rows if trained is None else rows.index_select(0, trained))
        return HeadInput(normed, self.head_weight, token_rows=self.head_rows)


class BatchToken(NamedTuple):
    """A token in one of several texts. `text` is the number of that text, or −1 in a prefix that is common to all."""

    id: int
    text: int
    position: int


class Transformer(Stage):
    """The whole language model, as a single stage."""

    reads_layers_once = True
    """Whether a micro-batch streams each layer only once in each direction, even if it has several `passes`."""

    tunes_kernels = False
    """Whether a new shape may compile or tune kernels, which a graph cannot capture."""

    replays_decoding = False
    """Whether text is generated with a `ReplayedReader`. `Inference` sets this for its copy on a GPU."""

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
            return self.head_logits(self.model.norm(hidden[0, -1])).cpu()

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
            mask = batch_mask(hidden, texts=texts, positions=positions, window=self.config.sliding_window)
            hidden = self.through_layers(hidden, positions[None, new], mask, cache)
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
            tokens: int64 [B, T + 1] in RAM. Negative ones do not count in the loss, and packed conversations do not
                see each other (model/data/batch_format.py).

        Returns:
            A scalar that can be differentiated.
        """
        return self.summed_loss(self.plan(tokens).to(self.device)) / num_targets(tokens)

    def summed_loss(self, batch: Batch, loss: HeadLoss = next_token_loss) -> Tensor:
        """The `loss` in nats, summed over a batch on this device. This does not wait for the device."""
        hidden = self.forward_planned(self.model.embed_tokens(batch.ids).float(), batch)
        return loss(self._head_input(hidden, batch.trained), batch)


def trained_parameters(model: nn.Module) -> dict[str, nn.Parameter]:
    """The parameters that are trained, by name: all, or only the adapters (model/architectures/lora.py). Tied ones appear once."""
    return {name: parameter for name, parameter in model.named_parameters() if parameter.requires_grad}
