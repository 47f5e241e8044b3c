"""Chooses the next tokens from their logits, on the device that has computed them.

The host draws one random number for each token, and that number picks a place among the sorted probabilities. So a seed
gives the same text on every device, unless rounding changes a choice, and a graph can replay the choice.

N texts, V vocabulary.
"""

from dataclasses import dataclass

import numpy as np
import torch
from torch import Tensor

MIN_TEMPERATURE = 1e-6
"""Below this, decoding is greedy. Dividing by it could give infinity."""
_DRAWS = 1 << 24
"""fp32 holds each integer below this."""


@dataclass(frozen=True, slots=True)
class TokenChoice:
    """How tokens are chosen; see `model.generate.generate`.

    Attributes:
        tie_tolerance: the two likeliest tokens are nearly tied if their logits differ by at most this fraction of the largest
            one. With 0, none are.
    """

    temperature: float
    top_p: float
    tie_tolerance: float = 0.0

    def __call__(self, logits: Tensor, draws: Tensor) -> Tensor:
        """For fp32 `logits` [N, V] and a `draw` for each row, int64 [N, 2]: the token, and whether it is nearly tied.
        This does not wait for a GPU."""
        tokens = logits.argmax(dim=1) if self.temperature < MIN_TEMPERATURE else self._sample(logits, draws)
        if not self.tie_tolerance:
            return torch.stack((tokens, torch.zeros_like(tokens)), dim=1)
        first, second = logits.topk(2).values.unbind(dim=1)
        is_clear = first - second > self.tie_tolerance * logits.abs().amax(dim=1)  # not if a value is not finite
        return torch.stack((tokens, (~is_clear).long()), dim=1)

    def draw(self, source: torch.Generator) -> int:
        """The random number for one token. Greedy decoding needs none."""
        return 0 if self.temperature < MIN_TEMPERATURE else int(torch.rand((), generator=source) * _DRAWS)

    def on_host(self, logits: Tensor, draw: int) -> list[int]:
        """Like a call, for the logits [V] of one text in RAM."""
        if self.temperature >= MIN_TEMPERATURE:
            return self(logits[None], torch.tensor([draw]))[0].tolist()
        values = logits.detach().numpy()  # numpy searches them many times faster than torch
        token = int(values.argmax())
        if not self.tie_tolerance:
            return [token, 0]
        lead = float(values[token]) - float(np.delete(values, token).max())
        return [token, int(not lead > self.tie_tolerance * float(np.abs(values).max()))]

    def _sample(self, logits: Tensor, draws: Tensor) -> Tensor:
        probabilities = torch.softmax(logits / self.temperature, dim=1)
        if not logits.is_cpu:
            return self._pick(probabilities, draws)
        # A CPU sorts slowly. These tokens add up to less than 1 − top_p, so they are outside in any case.
        is_negligible = probabilities < (1 - self.top_p) * probabilities.amax(dim=1, keepdim=True) / logits.shape[1]
        candidates = (~is_negligible.all(dim=0)).nonzero().flatten()
        return candidates[self._pick(probabilities[:, candidates], draws)]

    def _pick(self, probabilities: Tensor, draws: Tensor) -> Tensor:
        probabilities, order = probabilities.sort(dim=1, descending=True, stable=True)
        sums = probabilities.cumsum(dim=1)
        last = (sums[:, :-1] < self.top_p).sum(dim=1, keepdim=True)  # the likeliest token always stays inside
        places = (sums <= draws[:, None] / _DRAWS * sums.gather(1, last)).sum(dim=1, keepdim=True)
        return order.gather(1, places.minimum(last))[:, 0]
