"""A cluster of the GPUs of this machine, for which the peer starts the other ranks itself."""

from __future__ import annotations

import os
import sys
import tempfile
import time
from collections.abc import Sequence
from multiprocessing import get_context
from multiprocessing.connection import Connection
from multiprocessing.context import SpawnProcess
from pathlib import Path

from torch import distributed as dist

from node.learners.cluster.commands import Cluster
from node.learners.cluster.rank import RankLostError, follow, ignore_stop_signals
from node.learners.cluster.rank_model import RankPlan
from node.learners.cluster.torchrun import RankPlace
from node.runtime.compute import end_with_parent
from protocol.errors import OutOfMemoryError, UserError

_OUT_OF_MEMORY_EXIT_CODE = 75
_EXIT_S = 2.0
"""The most time between the break of a rank's connections and the end of its process."""


class LocalCluster(Cluster):
    """Starts the other ranks when the first model is loaded, since some runs cannot use them.

    Unlike those of torchrun, these ranks find each other through a file and listen only on the loopback interface,
    because a volunteer's machine may have no firewall.

    After memory has run out on any rank, `unload` ends the other processes, and `load` starts them again.

    Args:
        gpus: the number of each rank's GPU.
    """

    def __init__(self, gpus: Sequence[int]) -> None:
        self._folder = tempfile.TemporaryDirectory(prefix="ranks-")
        super().__init__(RankPlace(0, len(gpus), gpus[0], len(gpus), f"file://{self._folder.name}/meeting"))
        self._gpus = gpus
        self._processes: list[SpawnProcess] = []

    def connect(self) -> None:
        if sys.platform == "linux":
            os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
            os.environ.setdefault("NCCL_SOCKET_IFNAME", "lo")
        for started in [self._start(rank) for rank in range(1, len(self._gpus))]:
            try:
                with started:
                    started.recv()
            except EOFError:
                raise UserError(
                    "the process for another GPU ended at its start; choose a single GPU with --device"
                ) from None
        super().connect()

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
        deadline_s = time.monotonic() + _EXIT_S
        if isinstance(explained, RankLostError):
            for rank, process in enumerate(self._processes, start=1):
                process.join(max(0.0, deadline_s - time.monotonic()))
                if process.exitcode == _OUT_OF_MEMORY_EXIT_CODE:
                    return OutOfMemoryError(f"memory ran out on rank {rank}; close other programs that use its GPU")
        return explained

    def _start(self, rank: int) -> Connection:
        """Start a rank; returns a connection on which it reports that it runs."""
        context = get_context("spawn")
        receiver, sender = context.Pipe(duplex=False)
        place = self.place._replace(rank=rank, gpu=self._gpus[rank])
        process = context.Process(target=_main, args=(place, sender), daemon=True)
        with sender:
            process.start()
        self._processes.append(process)
        return receiver

    def close(self) -> None:
        super().close()
        self._end_ranks()
        self._folder.cleanup()

    def _end_ranks(self) -> None:
        for process in self._processes:
            process.kill()
            process.join()
        self._processes.clear()
        if dist.is_initialized():  # a command has failed
            dist.destroy_process_group()
        self._own = None
        Path(self._folder.name, "meeting").unlink(missing_ok=True)  # it has the addresses of the old processes


def _main(place: RankPlace, started: Connection) -> None:
    """Main function of the other ranks."""
    ignore_stop_signals()
    end_with_parent()
    started.send(None)
    try:
        follow(place)
    except RankLostError:  # rank 0 reports it
        sys.exit(1)
    except OutOfMemoryError:
        os._exit(_OUT_OF_MEMORY_EXIT_CODE)  # at once, because a normal exit may wait for the other ranks
    except UserError as error:
        sys.exit(f"llm-node: {error}")
