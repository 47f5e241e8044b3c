"""`Swarm`: lets a training loop take part in a run.

The peer runs in a process of its own, so the network never competes for this process's GIL. It asks for a slice of the
weights once per round, and later sends a correction. `Swarm.step` answers these requests, so the model only ever changes
between two steps, and on the script's own thread.
"""

from __future__ import annotations

import atexit
import contextlib
import math
import os
import time
from collections.abc import Sequence
from types import TracebackType
from typing import NamedTuple, Self

import torch
from torch import Tensor, nn

from llm_node.api.errors import RunEnded, SwarmError
from llm_node.api.peer_process import PeerProcess, logger
from llm_node.api.ranks import Ranks
from llm_node.api.requests import Loss, Requests
from llm_node.api.weights import named_tensors

_POLL_S = 0.05
_LOSS_INTERVAL_S = 1.0
"""The training loss is read this seldom, because reading a tensor waits for the GPU."""
_MAX_REST_S = 60.0
_FOLLOW_UP_SHARE = 0.02
"""Requests come in series. After each, the script waits for the next for this share of a step's time. Otherwise a script
with long steps would take minutes for one series."""
_MAX_FOLLOW_UP_S = 0.25
_MAX_LEAVING_S = 300.0


class _News(NamedTuple):
    """What rank 0 has learnt from the peer since the last step."""

    round: int = 0
    num_peers: int = 1
    progress: float = 0.0
    lr_factor: float = 1.0
    changed: range = range(0)
    was_replaced: bool = False
    has_ended: bool = False
    error: str = ""


class Swarm:
    """Averages the weights of `model` with those of other peers, while you train it. Use it in a `with` block.

    Entering the block waits until the model has the swarm's weights. Leaving it, also by an exception, saves a checkpoint
    and ends the peer. If the run ends first, the block ends by itself, and the model has the final weights. Under DDP, all
    ranks use the same code, and are one peer. The peer's messages go to the logger `llm_node`.

    Args:
        link: the invitation link that the organiser has sent.
        model: on its final device. Its trained parameters must be those of the run.
        optimizer: its state is cleared if the weights are replaced during training, as after a rollback.
        loss: returns the model's loss on a little held-out data; lower is better. It is called inside `step`, in evaluation
            mode and without gradients, to check partners and for the status page. It should take about as long as a step.
        name: shown on the status page.
        home: the folder for this peer's key, limits and checkpoints. Each peer on a machine needs its own.
        options: further options of `llm-node join`, such as `["--upload-mbit=5"]`.

    Raises:
        SwarmError: on entering and in `step`, if the run cannot be reached, the model does not match it, or the peer fails.
    """

    def __init__(
        self,
        link: str,
        model: nn.Module,
        optimizer: torch.optim.Optimizer | None = None,
        *,
        loss: Loss | None = None,
        name: str = "",
        home: str | os.PathLike[str] | None = None,
        options: Sequence[str] = (),
    ) -> None:
        self._link = link
        self._model = model
        self._optimizer = optimizer
        self._loss = loss
        self._options = [
            *([f"--name={name}"] if name else []),
            *([f"--home={os.fspath(home)}"] if home else []),
            *options,
        ]
        self._ranks: Ranks | None = None
        self._peer: PeerProcess | None = None
        self._news = _News()
        self._final_weights: dict[str, Tensor] = {}
        """Only if the run has ended during joining. The block cannot be skipped, so its one step is undone."""
        self._stepped_at_s = self._loss_read_at_s = -math.inf

    @property
    def round(self) -> int:
        """The number of the swarm's current round."""
        return self._news.round

    @property
    def num_peers(self) -> int:
        """The number of peers that train, including this one. In a large swarm, it is an estimate."""
        return self._news.num_peers

    @property
    def progress(self) -> float:
        """The share of the run that is done, from 0 to 1, for a scheduler. In a run without end it stays 0."""
        return self._news.progress

    @property
    def lr_factor(self) -> float:
        """A suggested factor for your learning rate, from 1 to 2. It is never applied for you.

        The mean of several peers has less noise, which allows a higher learning rate. That helps only if noise limits your rate.
        """
        return self._news.lr_factor

    @property
    def has_ended(self) -> bool:
        """Whether the run has ended, or this peer has done the number of rounds that `--rounds` names."""
        return self._news.has_ended

    def __enter__(self) -> Self:
        if self._ranks is not None:
            raise SwarmError("this Swarm is in use; leave its `with` block first")
        self._ranks = Ranks(self._model)
        atexit.register(self.close)
        try:
            if self._ranks.is_first:
                self._peer = PeerProcess(self._link, self._options)
                self._requests = Requests(self._peer, self._model, self._loss)
            self._catch_up(step_s=0.0)
        except BaseException:
            self.close()
            raise
        final = named_tensors(self._model) if self.has_ended else {}
        self._final_weights = {name: tensor.detach().to("cpu", copy=True) for name, tensor in final.items()}
        self._stepped_at_s = time.monotonic()
        return self

    def step(self, samples: int, *, loss: float | Tensor | None = None) -> None:
        """Call this after each step of the optimizer. It never waits for the network.

        It waits only while the owner's limits pause this peer, for the weights of a rollback, and at the end of the run.
        The peer can only exchange weights if this is called several times per round. During long other work, call `step(0)`.

        Args:
            samples: how many this step has trained on; under DDP, on one rank. Peers count in the mean by their samples.
            loss: of this step, for the status page.

        Raises:
            RunEnded: the run is over. The `with` block catches this.
        """
        if self._ranks is None:
            raise SwarmError("Swarm.step was called outside the `with` block; move it inside")
        if not 0 <= samples < math.inf:
            raise ValueError(f"samples must be a number of at least 0, not {samples!r}")
        if self._peer is not None:
            self._count(self._peer, samples * self._ranks.size, loss)
        self._catch_up(step_s=time.monotonic() - self._stepped_at_s)
        if self._news.was_replaced and self._optimizer is not None and not self.has_ended:
            self._optimizer.state.clear()
        self._stepped_at_s = time.monotonic()
        if self.has_ended:
            tensors = named_tensors(self._model)
            for name, values in self._final_weights.items():
                tensors[name].detach().copy_(values)
            raise RunEnded

    def _count(self, peer: PeerProcess, samples: int, loss: float | Tensor | None) -> None:
        now_s = time.monotonic()
        peer.counters.num_samples += samples
        if loss is not None and now_s >= self._loss_read_at_s + _LOSS_INTERVAL_S:
            peer.counters.loss = float(loss.detach() if isinstance(loss, Tensor) else loss)
            self._loss_read_at_s = now_s

    def _catch_up(self, *, step_s: float) -> None:
        """Answer the peer's requests, and tell the other ranks what has changed."""
        assert self._ranks is not None
        news = _News(error="rank 0 has failed; see its error")
        try:
            if self._peer is not None:
                news = self._answer_requests(self._peer, step_s=step_s)
        finally:
            self._news = self._ranks.share(news)
        if self._news.error:
            raise SwarmError(self._news.error)
        self._ranks.share_weights(self._news.changed, [] if self._peer is None else self._requests.layout)

    def _answer_requests(self, peer: PeerProcess, *, step_s: float) -> _News:
        """Answer until the script may take its next step. With a duty cycle, that is after a rest."""
        requests = self._requests
        counters = peer.counters
        until_s = time.monotonic() + min(step_s * (1.0 / counters.duty - 1.0), _MAX_REST_S)
        has_ended = False
        try:
            while True:
                timeout_s = max(until_s - time.monotonic(), 0.0) if counters.may_train else _POLL_S
                if requests.answer_next(timeout_s=timeout_s):
                    until_s = max(until_s, time.monotonic() + min(_FOLLOW_UP_SHARE * step_s, _MAX_FOLLOW_UP_S))
                elif counters.may_train:
                    break
        except EOFError:
            peer.check_exit()
            has_ended = True
        news = _News(
            round=int(counters.round),
            num_peers=int(counters.num_peers),
            progress=counters.progress,
            lr_factor=counters.lr_factor,
            changed=requests.changed,
            was_replaced=requests.was_replaced,
            has_ended=has_ended,
        )
        requests.changed = range(0)
        requests.was_replaced = False
        return news

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        self.close()
        return isinstance(error, RunEnded)

    def close(self) -> None:
        """Leave the run. The `with` block does this. A second Ctrl-C skips the checkpoint."""
        atexit.unregister(self.close)
        peer = self._peer
        self._ranks = self._peer = None
        if peer is None:
            return
        deadline_s = time.monotonic() + _MAX_LEAVING_S
        with contextlib.closing(peer):
            peer.ask_to_leave()
            self._requests.loss = None  # it may be what has failed
            while peer.is_running and time.monotonic() < deadline_s:
                try:
                    self._requests.answer_next(timeout_s=_POLL_S)
                except EOFError:
                    time.sleep(_POLL_S)
                except SwarmError:  # the model does not match, but the peer leaves anyway
                    pass
                except RuntimeError as error:  # as after a failure of the GPU; it must not hide the script's own error
                    logger.warning("the last checkpoint could not be saved: %s", error)
