"""Protects a volunteer's local data: differential privacy by noisy gradients (DP-SGD, arXiv 1607.00133).

Each sequence changes a training step by a limited amount, and random noise hides most of this change. So the weights
that leave this machine depend little on any single sequence. The number ε states how little: if one sequence is added
or removed, no result becomes more than e^ε times as likely, except with probability δ. ε grows with each step.

A sequence is a chunk of text as long as `inner.sequence_tokens`. A fact that is repeated in many places is protected
less. The volunteer's training loss is not published, and partners' weights get no loss check.
"""

import logging
import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import torch
from torch import Tensor, nn

from model.data.secret_random import add_normal_noise
from protocol.errors import UserError
from protocol.helpers.install_hints import require_package
from protocol.helpers.state_files import load_state, write_state
from protocol.run.manifest import Manifest

logger = logging.getLogger(__name__)

MAX_NORM = 1.0
"""A sequence's gradient is scaled down to this L2 norm."""
SIZE_NOISE = 30.0
"""Standard deviation of the noise on the published number of sequences. Alone, it would give an ε of about 0.1."""


class NoisyGradient:
    """The sum of clipped gradients of single sequences, with noise.

    Args:
        parameters: the trained parameters.
        noise: standard deviation of the noise, relative to the largest contribution of one sequence.
    """

    def __init__(self, parameters: Sequence[nn.Parameter], *, noise: float) -> None:
        self._parameters = parameters
        self._noise = noise
        self._sums = [torch.zeros_like(parameter, dtype=torch.float32) for parameter in parameters]

    def add(self) -> None:
        """Limit the current gradient, which must be that of one sequence, and add it to the sum."""
        gradients = [gradient.nan_to_num_(0.0, 0.0, 0.0) for gradient in self._gradients()]
        # In fp32, because a norm that is rounded to 16 bits could let a little more through.
        norms = [torch.linalg.vector_norm(gradient, dtype=torch.float32) for gradient in gradients]
        norm = float(torch.linalg.vector_norm(torch.stack(norms)))
        for total, gradient in zip(self._sums, gradients, strict=True):
            total.add_(gradient, alpha=MAX_NORM / max(norm, MAX_NORM))

    def finish(self, num_sequences: int) -> None:
        """Replace the current gradient by the noisy mean over the step's sequences, and begin a new sum."""
        for total, gradient in zip(self._sums, self._gradients(), strict=True):
            add_normal_noise(total, std=self._noise * MAX_NORM)
            gradient.copy_(total).div_(num_sequences)
            total.zero_()

    def _gradients(self) -> list[Tensor]:
        return [parameter.grad for parameter in self._parameters if parameter.grad is not None]


@dataclass(kw_only=True)
class PrivacyAccount:
    """All steps that one peer has taken in a run. Rollbacks and other peers cannot lower these numbers."""

    num_steps: int = 0
    training_s: float = 0.0
    min_noise: float = 0.0
    """The smallest noise of any step; 0 before the first."""
    epoch_sequences: int = 0
    """The result of `noisy_size`."""

    def count_step(self, *, noise: float) -> None:
        self.min_noise = min(self.min_noise, noise) if self.num_steps else noise
        self.num_steps += 1

    def continue_from(self, saved: PrivacyAccount) -> None:
        """Take the numbers of a checkpoint, unless it is older than this account."""
        if saved.num_steps > self.num_steps:
            self.num_steps = saved.num_steps
            self.min_noise = saved.min_noise
        self.training_s = max(self.training_s, saved.training_s)

    def is_spent(self, manifest: Manifest) -> bool:
        """Whether this peer alone has trained for the whole length that the manifest states."""
        sync, inner = manifest.sync, manifest.inner
        sequences = self.num_steps * inner.step_sequences
        return (
            0 < sync.total_tokens <= sequences * inner.sequence_tokens
            or 0 < sync.total_s <= self.training_s
            or 0 < sync.total_epochs * self.epoch_sequences <= sequences
        )


def noisy_size(num_sequences: int, *, path: Path) -> int:
    """The number of sequences that other sites are told. It is drawn once per run, because the mean of several draws
    would be more exact. It is stored in the file `path`.

    Raises:
        UserError: the number cannot be stored.
    """
    try:
        if (size := load_state(path, int, consequence="the size of your data is published again")) is None:
            noisy = torch.tensor([float(num_sequences)], dtype=torch.float64)
            add_normal_noise(noisy, std=SIZE_NOISE)
            size = round(float(noisy))
            write_state(path, str(size).encode())
    except OSError as error:
        raise UserError(f"cannot use {path}: {error.strerror}; check the free space and the permissions") from None
    return size


def check_noise(manifest: Manifest, noise: float) -> None:
    """Check that noise makes sense in a run, and that the library that computes ε is installed.

    Raises:
        UserError: it makes no sense, or the library is missing.
    """
    if manifest.data.kind != "local":
        raise UserError(f"--noise protects local data, but {manifest.name} trains on public text; join without --noise")
    require_package("opacus", extra="privacy", purpose="--noise")
    ratio = noise * math.sqrt(manifest.num_trained) / manifest.inner.step_sequences
    if ratio > 100.0:
        logger.warning(
            "the noise is %d times as large as what your text can contribute, so the model hardly learns", ratio
        )


def epsilon(*, noise: float, num_steps: int, step_sequences: int, num_sequences: int) -> tuple[float, float]:
    """The privacy of the training so far, and of `noisy_size`.

    Args:
        noise: the smallest noise that was used in any step; 0 if a step had none.
        num_steps: steps on this text.
        step_sequences: sequences per step on average; each is drawn at random.
        num_sequences: sequences in the text.

    Returns:
        ε and δ for one sequence.
    """
    from opacus.accountants import RDPAccountant  # imported here because it takes seconds and is seldom needed

    delta = 0.1 / num_sequences
    if not num_steps:
        return 0.0, delta
    if not noise:
        return float("inf"), delta
    accountant = RDPAccountant()
    accountant.history = [(noise, min(1.0, step_sequences / num_sequences), num_steps), (SIZE_NOISE, 1.0, 1)]
    return float(accountant.get_epsilon(delta)), delta
