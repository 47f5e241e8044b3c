"""How the result of training depends on the model's size and the tokens.

Sizes and tokens follow Chinchilla's law, loss = E + A / parameters^α + B / tokens^β, with the corrected constants of Besiroglu
et al. 2024 (arXiv 2404.10102, equation 3). It was fitted to models of 70 million to 16 billion parameters, trained from
scratch on web text.
"""

import math

from model.training.speed_trial import FLOPS_PER_WEIGHT

_A, _ALPHA = 482.01, 0.3478
_B, _BETA = 2085.43, 0.3658
_BALANCE = _ALPHA * _A / (_BETA * _B)
FITTED_PARAMETERS = (70e6, 16e9)


def best_num_parameters(flops: float) -> float:
    """The size of the model that reaches the lowest loss with this many operations (Hoffmann et al. 2022, equation 4)."""
    return math.pow(_BALANCE * math.pow(flops / FLOPS_PER_WEIGHT, _BETA), 1 / (_ALPHA + _BETA))


def suitable_tokens(num_parameters: float) -> float:
    """The number of tokens for which this is the best size."""
    return math.pow(math.pow(num_parameters, _ALPHA) / _BALANCE, 1 / _BETA)
