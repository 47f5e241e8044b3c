"""The GPU of a test: an emulated or a real one. Only the processes that the test starts use it."""

import functools
import os
import pickle
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import torch

from tests import ROOT
from tests.gpu.emulated.install import install
from tests.gpu.emulated.meter import Meter, Recorder
from tests.gpu.emulated.spec import KIND, GpuSpec
from tests.gpu.real_gpu import limit_memory, watch

_VARIABLE = "TEST_GPU"
"""Without the prefix LLM_NODE, because `train` hides such variables from its bootstrap node."""
_RECORDERS: list[Recorder] = []


@dataclass(frozen=True, kw_only=True)
class Gpu:
    """A GPU for one node at a time.

    Attributes:
        spec: for a real GPU, only a `memory_bytes` other than the default has an effect.
        kind: the device type, such as `emulated` or `cuda`.
        folder: takes the counters.
    """

    spec: GpuSpec
    kind: str
    folder: Path

    @property
    def is_real(self) -> bool:
        return self.kind != KIND

    @property
    def device(self) -> torch.device:
        """Only for a process that has the GPU. pytest's own process does not know the emulated GPU."""
        return torch.device(self.kind, 0)

    @property
    def meter(self) -> Meter:
        """The current counters, in any process. See real_gpu.py for those of a real GPU."""
        self.folder.mkdir(parents=True, exist_ok=True)
        return Meter.in_file(self.folder / "meter")

    @property
    def recorder(self) -> Recorder:
        """Takes observers of each launch. Only for a process that has the emulated GPU."""
        return _RECORDERS[0]

    @property
    def program(self) -> Callable[[], None]:
        """`llm-node` on a machine with this GPU, for `Fork` and `RealSwarm`."""
        return functools.partial(_main, self)

    def plug_in(self) -> None:
        """Give this GPU to the current process, and to the Python processes that it starts, as `doctor` does."""
        self._attach()
        # Torch loads the plug-ins for devices from all packages on the path when it is imported.
        package = self.folder / "test_gpu-0.dist-info"
        package.mkdir(exist_ok=True)
        (package / "METADATA").write_text("Name: test-gpu\nVersion: 0\n")
        (package / "entry_points.txt").write_text(f"[torch.backends]\ntest_gpu = {__name__}:attach_inherited_gpu\n")
        os.environ[_VARIABLE] = pickle.dumps(self).hex()
        os.environ["PYTHONPATH"] = os.pathsep.join([str(self.folder), str(ROOT), os.environ.get("PYTHONPATH", "")])
        sys.path.append(str(self.folder))

    def _attach(self) -> None:
        meter = self.meter
        if not self.is_real:
            meter.allocated_bytes = meter.reserved_bytes = 0  # an earlier process may have been killed
            _RECORDERS.append(install(self.spec, meter))
            return
        if self.spec.memory_bytes != GpuSpec().memory_bytes:
            limit_memory(self.device, self.spec.memory_bytes)
        watch(self.device, meter)


def attach_inherited_gpu() -> None:
    """Torch calls this in the processes that are started after `Gpu.plug_in`."""
    if inherited := os.environ.get(_VARIABLE):  # tests/conftest.py hides a GPU that pytest itself has inherited
        pickle.loads(bytes.fromhex(inherited))._attach()


def _main(gpu: Gpu) -> None:
    from tests.net.process import main_with_pauses  # the project may be half imported when torch loads this module

    gpu.plug_in()
    main_with_pauses()
