"""Tests see a GPU only if they ask for one."""

import os
import subprocess
import sys

import pytest

from model.hardware.devices import all_gpus
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.scenarios import in_own_process, on
from tests.strict.startup.sitecustomize import REAL_GPU


def test_a_test_that_asks_for_no_gpu_sees_none() -> None:
    assert all_gpus() == []


@pytest.mark.net
@pytest.mark.slow
@on(GpuSpec())
@in_own_process
def test_that_also_holds_on_a_machine_with_a_gpu(gpu: Gpu) -> None:
    assert all_gpus()
    os.environ.pop(REAL_GPU, None)
    test = f"{__file__}::test_a_test_that_asks_for_no_gpu_sees_none"
    done = subprocess.run([sys.executable, "-m", "pytest", test], capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
