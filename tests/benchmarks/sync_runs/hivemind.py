"""One peer that averages with hivemind's DecentralizedAverager, in a group of two.

    python -m tests.benchmarks.sync_runs.hivemind ADDRESS_OF_FIRST_PEER      (empty for the first peer)

Matchmaking is not measured: the averager waits for a trigger, which both peers get at the same time.
"""

import os
import sys
import time
import warnings
from typing import Any

import torch

from tests.benchmarks.rival_hivemind import patch_hivemind
from tests.benchmarks.sync_runs.driver import Json, drift, initial_weights, read_command, reply, used_cpu_s, wait_until

with warnings.catch_warnings():
    warnings.simplefilter("ignore")
    patch_hivemind()
    from hivemind.averaging import DecentralizedAverager
    from hivemind.averaging.control import AveragingStage
    from hivemind.compression import BlockwiseQuantization, Float16Compression, NoCompression, Uniform8BitQuantization
    from hivemind.dht import DHT

COMPRESSIONS: dict[str, Any] = {
    "none": NoCompression,
    "float16": Float16Compression,
    "uniform8": Uniform8BitQuantization,
    "blockwise8": BlockwiseQuantization,
}
TIMEOUT_S = 120.0


class HivemindCommands:
    """The commands that the benchmark can send to this peer."""

    def __init__(self, dht: DHT) -> None:
        self._dht = dht
        self._averager: DecentralizedAverager | None = None
        self._random = torch.Generator().manual_seed(os.getpid())

    def prepare(self, numel: int, compression: str) -> None:
        """Create an averager with the same initial weights as the other peer."""
        self.free()
        self._averager = DecentralizedAverager(
            [initial_weights(numel)],
            self._dht,
            start=True,
            prefix=f"{numel}-{compression}",
            target_group_size=2,
            min_group_size=2,
            min_matchmaking_time=2.0,
            request_timeout=1.0,
            compression=COMPRESSIONS[compression](),
            part_size_bytes=1 << (21 if compression == "none" else 19),  # the fastest sizes of those tried
            allow_state_sharing=False,
        )

    def free(self) -> None:
        """End the averager."""
        if self._averager is not None:
            self._averager.shutdown()
        self._averager = None

    def match(self) -> None:
        """Change the weights as training would, find the partner, and wait for the trigger."""
        assert self._averager is not None
        with self._averager.get_tensors() as (theta,):
            drift(theta, self._random)
        self._step = self._averager.step(wait=False, require_trigger=True, timeout=TIMEOUT_S)
        while self._step.stage != AveragingStage.AWAITING_TRIGGER:
            assert not self._step.done(), "matchmaking failed"
            time.sleep(0.001)

    def exchange(self, at_s: float) -> Json:
        """Run the all-reduce."""
        cpu_s = used_cpu_s()
        wait_until(at_s)
        begun_s = time.monotonic()
        self._step.allow_allreduce()
        assert len(self._step.result(timeout=TIMEOUT_S)) == 2, "the partner is missing"
        return {"times_s": [begun_s, time.monotonic()], "cpu_s": used_cpu_s() - cpu_s}


def main(first: str) -> None:
    """Answer commands until standard input ends."""
    dht = DHT(initial_peers=[first] if first else [], host_maddrs=["/ip4/127.0.0.1/tcp/0"], start=True)
    reply({"peer": str(dht.peer_id), "address": str(dht.get_visible_maddrs()[0])})
    commands = HivemindCommands(dht)
    while command := read_command():
        reply(getattr(commands, command.pop("do"))(**command) or {})
    commands.free()
    dht.shutdown()


if __name__ == "__main__":
    main(sys.argv[1])
