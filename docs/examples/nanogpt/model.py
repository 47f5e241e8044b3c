"""A GPT for bytes, in the style of nanoGPT. It knows nothing about llm-node."""

import torch
import torch.nn.functional as F
from torch import nn

CONTEXT = 64


class Block(nn.Module):
    def __init__(self, width, num_heads):
        super().__init__()
        self.num_heads = num_heads
        self.norm = nn.LayerNorm(width)
        self.qkv = nn.Linear(width, 3 * width)
        self.out = nn.Linear(width, width)
        self.mlp = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width))
        self.register_buffer("mask", torch.full((CONTEXT, CONTEXT), -torch.inf).triu(1))  # a constant, never sent

    def forward(self, x):
        length = x.shape[1]
        q, k, v = self.qkv(self.norm(x)).unflatten(2, (3, self.num_heads, -1)).permute(2, 0, 3, 1, 4)
        attended = F.scaled_dot_product_attention(q, k, v, self.mask[:length, :length])
        x = x + self.out(attended.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class GPT(nn.Module):
    def __init__(self, width=64, num_heads=4, num_layers=2):
        super().__init__()
        self.tokens = nn.Embedding(256, width)
        self.positions = nn.Parameter(0.02 * torch.randn(CONTEXT, width))
        self.blocks = nn.Sequential(*(Block(width, num_heads) for _ in range(num_layers)), nn.LayerNorm(width))
        self.head = nn.Linear(width, 256, bias=False)
        self.head.weight = self.tokens.weight  # tied, so it is sent once
        nn.init.normal_(self.tokens.weight, std=0.02)

    def forward(self, rows):
        """The loss of predicting each next byte of `rows`, [batch, CONTEXT + 1]."""
        logits = self.head(self.blocks(self.tokens(rows[:, :-1]) + self.positions))
        return F.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())
