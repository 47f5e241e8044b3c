"""The Triton kernels compute what their references compute. Triton's interpreter runs them on the CPU."""

import importlib.util
import json
import os
import subprocess
import sys

import pytest

from tests import ROOT
from tests.kernels.gpu import interpreted


@pytest.mark.slow
@pytest.mark.skipif(importlib.util.find_spec("triton") is None, reason="needs the package triton")
def test_each_kernel_gives_the_results_and_gradients_of_its_reference() -> None:
    command = [sys.executable, "-m", interpreted.__name__]
    errors = json.loads(subprocess.check_output(command, cwd=ROOT, env=os.environ | {"TRITON_INTERPRET": "1"}))
    assert errors
    assert not {name: error for name, error in errors.items() if not error < 0.003}
