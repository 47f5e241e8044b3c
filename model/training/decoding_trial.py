"""Tries whether a small model generates correctly with graphs on a GPU. recipe_trial.py builds that model."""

from collections.abc import Callable

import torch
from torch import Tensor

from kernels.graphs import Graphs
from kernels.sampling import TokenChoice
from model.architectures.language_model import LanguageModel
from model.architectures.layers.precision import Precision
from model.architectures.replayed_reader import ReplayedReader
from model.architectures.transformer import BatchToken, Transformer
from model.architectures.wrapped.replayed_rows import ReplayedRows

_NUM_STEPS = 6
_LONG_PROMPT_TOKENS = 70
"""This exceeds a small model's sliding window."""
_CHOICE = TokenChoice(temperature=0.01, top_p=0.9)

_Read = Callable[[list[list[int]], dict[int, int]], list[list[int]]]
"""Gets the texts so far and a draw for each, and returns their rows of `_token_and_logits`."""


@torch.no_grad()
def decoding_problem(model: LanguageModel, *, plain: LanguageModel, precision: Precision, tolerance: float) -> str:
    """Empty if the logits of one text and of two equal those of `plain` on the CPU, and so do the sampled tokens."""
    source = torch.Generator().manual_seed(0)
    for lengths in ([3], [min(_LONG_PROMPT_TOKENS, model.config.max_sequence_tokens - _NUM_STEPS), 2]):
        texts = [torch.randint(3, 250, (length + _NUM_STEPS,), generator=source).tolist() for length in lengths]
        steps = [[text[:-num_left] for text in texts] for num_left in range(_NUM_STEPS, 0, -1)]
        draws = [[_CHOICE.draw(source) for _ in texts] for _ in steps]
        with torch.autocast("cpu", enabled=False):
            expected = torch.stack([plain.reader(len(text))(text) for step in steps for text in step])
        with precision.autocast(model.device):
            read, graphs = _replayed(model, lengths)
            rows = [row for step, own in zip(steps, draws, strict=True) for row in read(step, dict(enumerate(own)))]
        graphs.release()
        chosen, logits = torch.tensor(rows).tensor_split([1], dim=1)
        if graphs.failure:
            return graphs.failure
        if not (error := float((logits - expected).norm() / expected.norm())) <= tolerance:
            return f"its logits differ from the CPU's by {100 * error:.0f} %"
        if not chosen.long().equal(_CHOICE(logits, torch.tensor(draws).flatten())[:, :1]):
            return "it samples other tokens than the CPU"
    return ""


def _token_and_logits(logits: Tensor, draws: Tensor) -> Tensor:
    return torch.cat((_CHOICE(logits, draws)[:, :1].float(), logits), dim=1)


def _replayed(model: LanguageModel, lengths: list[int]) -> tuple[_Read, Graphs]:
    """For prompts of these lengths."""
    if not isinstance(model, Transformer):
        rows = ReplayedRows(model, _token_and_logits, max_tokens=max(lengths) + _NUM_STEPS)
        return rows.read, rows.graphs
    count = len(lengths)
    reader = ReplayedReader(
        model, _token_and_logits, num_texts=count, num_prompt_tokens=sum(lengths), num_new_tokens=count * _NUM_STEPS
    )

    def read(texts: list[list[int]], draws: dict[int, int]) -> list[list[int]]:
        is_prompt = len(texts[0]) == lengths[0]
        tokens = []
        wanted = {}
        for number, text in enumerate(texts):
            new = [BatchToken(token, number, position) for position, token in enumerate(text)]
            tokens += new if is_prompt else new[-1:]
            wanted[len(tokens) - 1] = draws[number]
        return reader.read(tokens, wanted)

    return read, reader.graphs
