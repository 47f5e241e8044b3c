"""A cluster of the GPUs of this machine, for which the peer starts the other ranks itself."""

import contextlib
import multiprocessing
import os
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from torch import distributed as dist

from node.learners.cluster.commands import Cluster
from node.learners.cluster.rank import Rank, RankLostError, follow, ignore_stop_signals
from node.learners.cluster.rank_model import RankPlan
from node.learners.cluster.torchrun import RankPlace
from protocol.deadlines import CLOSE_S
from protocol.errors import OutOfMemoryError, UserError
from protocol.helpers.child_main import reply
from protocol.helpers.child_process import Child, ChildEndedError

_OUT_OF_MEMORY_EXIT_CODE = 75


class LocalCluster(Cluster):
    """Starts the other ranks when the first model is loaded, since some runs cannot use them.

    Unlike those of torchrun, these ranks find each other through a file and listen only on the loopback interface,
    because a volunteer's machine may have no firewall.

    A thread waits for the end of each of these processes, because NCCL does not notice it.
    After memory has run out on any rank, `unload` ends the other processes, and `load` starts them again.

    Args:
        gpus: the number of each rank's GPU.
    """

    def __init__(self, gpus: Sequence[int]) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="ranks-")
        super().__init__(RankPlace(0, len(gpus), gpus[0], len(gpus), f"file://{self._folder.name}/meeting"))
        self._gpus = gpus
        self._children: list[Child] = []
        self._watchers: list[threading.Thread] = []

    def connect(self) -> None:
        if sys.platform == "linux":
            os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
            os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")
        for rank in range(1, len(self._gpus)):
            self._children.append(Child(f"{__name__}:_main"))
            self._children[-1].send(*self.place._replace(rank=rank, gpu=self._gpus[rank]))
        try:
            for child in self._children:
                child.receive()
        except ChildEndedError:
            raise UserError(
                "the process for another GPU ended at its start; choose a single GPU with --device"
            ) from None
        super().connect()
        for child in self._children:
            self._watchers.append(threading.Thread(target=_abort_after_failure, args=(child, self._own), daemon=True))
            self._watchers[-1].start()

    def load(self, plan: RankPlan) -> None:
        self._recover()
        super().load(plan)

    def unload(self) -> None:
        self._recover()
        super().unload()

    def _recover(self) -> None:
        if isinstance(self._failure, OutOfMemoryError):
            self._end_ranks()
            self._failure = None

    def _explain(self, error: Exception) -> Exception:
        explained = super()._explain(error)
        # A rank's process ends shortly after its connections break.
        deadline_s = time.monotonic() + CLOSE_S
        if isinstance(explained, RankLostError):
            for rank, child in enumerate(self._children, start=1):
                with contextlib.suppress(subprocess.TimeoutExpired):
                    child.process.wait(max(0.0, deadline_s - time.monotonic()))
                if child.process.returncode == _OUT_OF_MEMORY_EXIT_CODE:
                    return OutOfMemoryError(f"memory ran out on rank {rank}; close other programs that use its GPU")
        return explained

    def close(self) -> None:
        super().close()
        self._end_ranks()
        self._folder.cleanup()

    def _end_ranks(self) -> None:
        for child in self._children:
            child.close()
        self._children.clear()
        while self._watchers:  # without their abort, destroying the group would wait for the other ranks
            self._watchers.pop().join()
        if dist.is_initialized():  # a command has failed
            dist.destroy_process_group()
        self._own = None
        Path(self._folder.name, "meeting").unlink(missing_ok=True)  # it has the addresses of the old processes


def _abort_after_failure(child: Child, own: Rank) -> None:
    if child.process.wait():
        own.abort()


def _main(*place: Any) -> None:
    """Main function of the other ranks. It only replies that it runs; all else goes through torch.distributed."""
    ignore_stop_signals()
    # Compiling makes a semaphore. With other start methods, Python warns of a leak when this process is ended.
    multiprocessing.set_start_method("fork")
    reply(None)
    try:
        follow(RankPlace(*place))
    except RankLostError:  # rank 0 reports it
        sys.exit(1)
    except OutOfMemoryError:
        os._exit(_OUT_OF_MEMORY_EXIT_CODE)  # at once, because a normal exit may wait for the other ranks
    except UserError as error:
        sys.exit(f"llm-node: {error}")
