"""Replaces the peer's process by a thread with the real `ScriptLearner`, but without a network."""

import contextlib
import functools
import math
import os
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from multiprocessing import Pipe
from pathlib import Path
from unittest import mock
from unittest.mock import Mock

from torch import nn

from llm_node.api.frozen import fingerprints
from llm_node.api.peer_process import _file_in_memory
from llm_node.api.runs import _shared_tensors
from model.formats.weights import encode_weights
from node.learners.script.channel import ScriptChannel
from node.learners.script.custom_weights import initial_weights
from node.learners.script.script_learner import ScriptLearner
from node.learners.script.shared_memory import COUNTERS_BYTES, map_counters
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.run.kinds import CustomManifest
from protocol.run.manifest import CustomSpec, InitialStateSpec
from tests.node.virtual_swarm import VirtualCompute
from tests.protocol.samples import ORGANISER
from tests.waiting import eventually_blocking

Story = Callable[[ScriptLearner, ScriptChannel], None]
"""What the peer does after the script has joined. When it returns, the run has ended."""


class _ThreadPeer:
    def __init__(self, main: Callable[[ScriptChannel], None], link: str, options: Sequence[str]) -> None:
        self.file = _file_in_memory()
        os.ftruncate(self.file, COUNTERS_BYTES)
        self.counters = map_counters(self.file)
        self.counters.loss = math.nan
        self.counters.duty = self.counters.lr_factor = self.counters.num_peers = 1.0
        self.connection, theirs = Pipe()
        with theirs:
            channel = ScriptChannel(os.dup(theirs.fileno()), self.file)
        self._error: BaseException | None = None
        self._thread = threading.Thread(target=self._run, args=(main, channel), daemon=True)
        self._thread.start()

    def _run(self, main: Callable[[ScriptChannel], None], channel: ScriptChannel) -> None:
        try:
            with contextlib.suppress(UserError):  # the script has failed
                main(channel)
        except BaseException as error:
            self._error = error
        finally:
            channel._connection.close()

    @property
    def is_running(self) -> bool:
        return self._thread.is_alive()

    def ask_to_leave(self) -> None:
        self.counters.is_done = True  # ends `wait_for_steps`

    def check_exit(self) -> None:
        self._thread.join()
        if self._error is not None:
            raise self._error

    def close(self) -> None:
        self.connection.close()
        os.close(self.file)


@contextlib.contextmanager
def fake_peer(initial: nn.Module, story: Story, *, has_loss: bool = False, lets_train: bool = True) -> Iterator[None]:
    """Inside the block, a `Swarm` takes part in a run that starts from the weights of `initial`."""
    tensors = _shared_tensors(initial, ())
    frozen = fingerprints(initial, shared=tensors)
    with tempfile.TemporaryDirectory() as folder:
        store = BlobStore(Path(folder))
        manifest = CustomManifest(
            kind="custom",
            name="fake",
            organiser=ORGANISER.peer_id,
            custom=CustomSpec(num_values=sum(tensor.numel() for tensor in tensors.values()), has_loss=has_loss),
            initial_state=InitialStateSpec(files=[str(store.put(encode_weights(tensors)))]),
        )
        flat = initial_weights(manifest, store)

    def main(channel: ScriptChannel) -> None:
        choice = Mock(run=Mock(manifest=manifest, is_over=lambda round: False))
        learner = ScriptLearner(
            flat, frozen=frozen, channel=channel, choice=choice, compute=VirtualCompute(seconds_per_call=0.0)
        )
        learner._begin()
        if lets_train:
            channel.counters.may_train = True
            wait_for_steps(learner, 1)
        story(learner, channel)
        channel.counters.may_train = False
        channel.wait()

    with mock.patch("llm_node.api.swarm.PeerProcess", functools.partial(_ThreadPeer, main)):
        yield


def wait_for_steps(learner: ScriptLearner, num_samples: int) -> None:
    """Return when the script has trained on this many more samples, or has stopped."""
    counters = learner._counters
    target = counters.num_samples + num_samples
    eventually_blocking(lambda: counters.num_samples >= target or counters.is_done, poll_s=0.001)
