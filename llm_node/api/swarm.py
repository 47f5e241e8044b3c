"""`Swarm`: lets a training loop take part in a run.

The peer runs in a process of its own, so the network never competes for this process's GIL. It asks for a slice of the
weights once per round, and later sends a correction. `Swarm.step` answers these requests (peer_driver.py), so the model only
ever changes between two steps, and on the script's own thread.
"""

import atexit
import contextlib
import math
import os
import secrets
from collections.abc import Callable, Iterable, Sequence, Sized
from datetime import timedelta
from types import TracebackType
from typing import Any, Self, cast

import torch
from torch import Tensor, nn
from torch import distributed as dist

from llm_node.api.batches import NUM_SEEDS, PeerSampler
from llm_node.api.command import logger
from llm_node.api.errors import RunEnded, SwarmError
from llm_node.api.host import Host, HostedRun
from llm_node.api.peer_driver import News, PeerDriver
from llm_node.api.peer_process import PeerProcess
from llm_node.api.requests import Loss, Requests
from llm_node.api.weights import ModelWeights, named_tensors

Optimizers = torch.optim.Optimizer | Iterable[torch.optim.Optimizer] | None

_DEFAULT_WAIT_S = 600.0
_FOREVER = timedelta(days=3650)


class Swarm:
    """Averages the weights of `model` with those of other peers, while you train it. Use it in a `with` block.

    Entering the block waits until the model has the swarm's weights. If the run ends first, the block ends by itself, and
    the model has the final weights. If your loop ends first, the block waits for the other peers, and all get the same
    weights. The last peers to leave give their weights to the bootstrap node. Under DDP, all ranks use the same code, and
    are one peer. The peer's messages go to the logger `llm_node`.

    Args:
        link: the invitation link that the organiser has sent, or a `Host` to organise the run yourself.
        model: on its final device. Its trained and frozen parameters must be those of the run.
        optimizer: one or several. Their state is cleared whenever the weights are replaced, as on joining or after a rollback.
        loss: returns the model's loss on a little held-out data; lower is better. It is called in evaluation mode and
            without gradients, to check partners and for the status page. It should take about as long as a step.
        name: shown on the status page.
        home: the folder for this peer's key, limits and checkpoints. Each script on a machine needs its own.
        options: further options of `llm-node join`, such as `["--upload-mbit=5"]`.
        wait_s: the longest wait for the other peers after your loop. By default ten minutes, and no limit for a host.
        discard_weights: join even if `loss` shows that the model's weights are much better than the run's.

    Attributes:
        seed: a random seed for your batches. It differs between peers, between ranks, and after a restart.
        peer_seed: the same, but inside the block all ranks have that of rank 0.
        link: the invitation link. A host knows it inside the block.

    Raises:
        SwarmError: on entering and in `step`, if the run cannot be reached, the model does not match it, or the peer fails.
    """

    def __init__(
        self,
        link: str | Host,
        model: nn.Module,
        optimizer: Optimizers = None,
        *,
        loss: Loss | None = None,
        name: str = "",
        home: str | os.PathLike[str] | None = None,
        options: Sequence[str] = (),
        wait_s: float | None = None,
        discard_weights: bool = False,
    ) -> None:
        if not isinstance(link, Host) and not (isinstance(link, str) and link.strip()):
            raise SwarmError(f"{link!r} is no invitation link; give the organiser's, or llm_node.Host() for a new run")
        self._host = link if isinstance(link, Host) else None
        self.link = "" if isinstance(link, Host) else link
        self.seed = self.peer_seed = secrets.randbelow(NUM_SEEDS)
        self._model = model
        self._optimizers = _as_list(optimizer)
        self._loss = loss
        self._home = home
        self._options = [*([f"--name={name}"] if name else []), *options]
        self._wait_s = wait_s if wait_s is not None else math.inf if self._host else _DEFAULT_WAIT_S
        self._discard_weights = discard_weights
        self._ranks: _Ranks | None = None
        self._driver: PeerDriver | None = None
        """Only on rank 0."""
        self._cleanup = contextlib.ExitStack()
        self._news = News()
        self._final_weights: dict[str, Tensor] = {}
        """Only if the run has ended during joining. The block cannot be skipped, so its one step is undone."""

    @property
    def round(self) -> int:
        """The number of the swarm's current round."""
        return self._news.round

    @property
    def num_peers(self) -> int:
        """This peer and the trusted ones that train. Other public peers do not count, because they could be invented."""
        return self._news.num_peers

    @property
    def progress(self) -> float:
        """The fraction of the run that is done, from 0 to 1, for a scheduler. In a run without end it stays 0."""
        return self._news.progress

    @property
    def lr_factor(self) -> float:
        """A suggested factor for your learning rate, from 1 to 2. It is never applied for you.

        The mean of several peers has less noise, which allows a higher learning rate. That helps only if noise limits your rate.
        The factor is 1 if you take 12 or more steps between two averages, because the peers would drift apart.
        """
        return self._news.lr_factor

    @property
    def has_ended(self) -> bool:
        """Whether the run has ended, or this peer has done the number of rounds that `--rounds` names."""
        return self._news.has_ended

    def sampler(self, dataset: Sized) -> PeerSampler:
        """A sampler for a `DataLoader`, with another random order for each peer and each epoch. Under DDP, it also divides
        the data between the ranks. You can create it before the block, but iterate over it inside."""
        return PeerSampler(dataset, lambda: self.peer_seed)

    def __enter__(self) -> Self:
        if self._ranks is not None:
            raise SwarmError("this Swarm is in use; leave its `with` block first")
        named_tensors(self._model)  # all ranks refuse a sharded model, before any process starts
        ranks = self._ranks = _Ranks(self._model)
        atexit.register(self.close)
        try:
            self._share(self._start_peer)
            self.peer_seed, self.link = ranks.share((self.seed, self.link))
        except BaseException:
            self.close()
            raise
        self._final_weights = {}
        if self.has_ended:
            logger.warning(
                "the run has already ended, so the model gets its final weights; to train more, host a new run"
            )
            final = named_tensors(self._model)
            self._final_weights = {name: tensor.detach().to("cpu", copy=True) for name, tensor in final.items()}
        return self

    def _start_peer(self) -> News:
        addresses = [self.link]
        options = [f"--home={os.fspath(self._home)}"] if self._home else []
        if self._host is not None:
            hosted = HostedRun(self._host, self._model, has_loss=self._loss is not None, home=self._home)
            self._cleanup.callback(hosted.close)
            self.link, *addresses = hosted.wait_until_published()
            options = hosted.peer_options
        peer = PeerProcess(" ".join(addresses), [*options, *self._options])
        self._cleanup.callback(peer.close)
        requests = Requests(peer, self._model, self._loss, discard_weights=self._discard_weights)
        self._driver = PeerDriver(peer, requests, self._model)
        self._cleanup.callback(self._driver.leave)
        return self._driver.join()

    def step(self, samples: int, *, loss: float | Tensor | None = None) -> None:
        """Call this after each step of the optimizer. It never waits for a transfer.

        It waits only while the owner's limits pause this peer, while its exchanges keep failing and others are ahead,
        for the weights of a rollback, and at the end of the run.
        The peer can exchange weights only in this call and after a backward pass. During long other work, call `step(0)`.
        Under DDP, rank 0 may call `step(0)` alone, because the model then changes only in the next real step.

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
        if self._driver is not None and self._driver.is_answering:  # `loss` has called this
            return
        if self._ranks.size > 1 and not samples:
            if self._driver is not None:
                self._driver.answer_between_steps()
            return
        total = samples * self._ranks.size
        self._share(lambda: self._first_driver.step(total, loss))
        if self.has_ended:
            self._restore_final_weights()
            raise RunEnded

    @property
    def _first_driver(self) -> PeerDriver:
        assert self._driver is not None
        return self._driver

    def _share(self, work: Callable[[], News]) -> None:
        """Let rank 0 do this work with the peer, and tell the other ranks what has changed."""
        assert self._ranks is not None
        news = News(error="rank 0 has failed; see its error")
        try:
            if self._ranks.is_first:
                news = work()
        finally:
            self._news = self._ranks.share(news)
        if self._news.error:
            raise SwarmError(self._news.error)
        self._ranks.share_weights(self._news.changed, [] if self._driver is None else self._driver.layout)
        if self._news.was_replaced:  # old momentum, or a copy of the old weights, would undo that
            for optimizer in filter(_has_stepped, self._optimizers):
                optimizer.state.clear()

    def _restore_final_weights(self) -> None:
        tensors = named_tensors(self._model)
        for name, values in self._final_weights.items():
            tensors[name].detach().copy_(values)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> bool:
        try:
            if error is None and self._ranks is not None and not self.has_ended and not self._news.error:
                self._share(lambda: self._first_driver.finish(wait_s=self._wait_s))
        finally:
            self.close()
        return isinstance(error, RunEnded)

    def close(self) -> None:
        """Leave the run without waiting for the other peers, as after an exception. A second Ctrl-C skips the checkpoint."""
        atexit.unregister(self.close)
        self._ranks = self._driver = None
        self._cleanup.close()


class _Ranks:
    """The processes of torch.distributed's default group, or this process alone. All must call the constructor.

    Under DDP, all ranks together are one peer. Rank 0 has the peer process, and passes its changes on to the others.
    """

    def __init__(self, model: nn.Module) -> None:
        is_distributed = dist.is_available() and dist.is_initialized()
        self.size = dist.get_world_size() if is_distributed else 1
        self.is_first = self.size == 1 or dist.get_rank() == 0
        self._model = model
        self._weights: ModelWeights | None = None
        # With gloo and without a time limit, because the others also wait for rank 0 during a pause.
        self._group = (
            cast(dist.ProcessGroup, dist.new_group(backend="gloo", timeout=_FOREVER)) if self.size > 1 else None
        )

    def share(self, value: Any) -> Any:
        """The value of rank 0."""
        values = [value]
        if self._group is not None:
            dist.broadcast_object_list(values, 0, group=self._group)
        return values[0]

    def share_weights(self, changed: range, layout: list[tuple[str, list[int]]]) -> None:
        """Give this range of the weights of rank 0 to all others. Only rank 0 needs to know the `layout`."""
        if self._group is None or not changed:
            return
        self._weights = self._weights or ModelWeights(self._model, self.share(layout))
        for tensor in self._weights.tensors_in(changed.start, changed.stop):
            dist.broadcast(tensor.detach(), 0)


def _has_stepped(optimizer: torch.optim.Optimizer) -> bool:
    """Some optimizers make their state in the constructor, and cannot make it again."""
    return not all(isinstance(state, dict) and state.get("step") == 0 for state in optimizer.state.values())


def _as_list(optimizer: Optimizers) -> list[torch.optim.Optimizer]:
    if optimizer is None:
        return []
    found = list(optimizer) if isinstance(optimizer, Iterable) else [optimizer]
    for candidate in found:
        if not hasattr(getattr(candidate, "state", None), "clear"):
            raise SwarmError(
                f"a {type(candidate).__name__} is no optimizer; give Swarm one of torch.optim, or a list of them"
            )
    return found
