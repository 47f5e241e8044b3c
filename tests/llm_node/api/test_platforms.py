"""What the user of an unsupported system sees. The systems are simulated."""

import ast
import platform
import subprocess
import sys
import tomllib

import pytest
from packaging.requirements import Requirement

import llm_node
from llm_node.api.platforms import platform_problem
from tests import ROOT

AS_ON_WINDOWS = """
import platform, runpy, sys
platform.system = lambda: "Windows"
sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "torch", "hivemind", "uvloop", "cryptography"]))
sys.argv = ["llm-node", "join"]
runpy.run_module("llm_node", run_name="__main__")
"""


def test_on_windows_the_command_prints_the_steps_for_wsl() -> None:
    done = subprocess.run([sys.executable, "-c", AS_ON_WINDOWS], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 1
    assert done.stderr.startswith("llm-node: Windows is supported only through WSL")
    assert "wsl --install" in done.stderr


def test_on_windows_the_api_raises_the_steps_for_wsl(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(platform, "system", lambda: "Windows")
    with pytest.raises(llm_node.SwarmError, match="wsl --install"):
        _ = llm_node.Swarm


def test_an_old_python_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("__init__", "__main__", "api/__init__", "api/errors", "api/platforms"):  # it must get that far
        ast.parse((ROOT / "llm_node" / f"{name}.py").read_text(), feature_version=(3, 11))
    with monkeypatch.context() as patch:
        patch.setattr(sys, "version_info", (3, 11, 7))
        patch.setattr(platform, "python_version", lambda: "3.11.7")
        problem = platform_problem()
    assert problem == "Python 3.11.7 is too old; install llm-node again with Python 3.15"


@pytest.mark.parametrize(
    ("machine", "release", "words"),
    [("x86_64", "24.1.0", "Intel Macs"), ("arm64", "22.6.0", "macOS 14"), ("arm64", "23.0.0", None)],
)
def test_a_mac_needs_apple_silicon_and_macos_14(
    monkeypatch: pytest.MonkeyPatch, machine: str, release: str, words: str | None
) -> None:
    monkeypatch.setattr(platform, "system", lambda: "Darwin")
    monkeypatch.setattr(platform, "machine", lambda: machine)
    monkeypatch.setattr(platform, "release", lambda: release)
    problem = platform_problem()
    assert problem is None if words is None else words in str(problem)


@pytest.mark.parametrize(
    ("system", "machine", "is_supported"),
    [
        ("linux", "x86_64", True),
        ("linux", "aarch64", True),
        ("darwin", "arm64", True),
        ("darwin", "x86_64", False),
        ("win32", "AMD64", False),
        ("win32", "ARM64", False),
    ],
)
def test_an_unsupported_system_installs_no_package_that_fails_there(
    system: str, machine: str, is_supported: bool
) -> None:
    lines = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    environment = {"sys_platform": system, "platform_machine": machine}
    left_out = {
        requirement.name
        for requirement in map(Requirement, lines)
        if requirement.marker and not requirement.marker.evaluate(environment)
    }
    assert not left_out if is_supported else left_out >= {"torch", "hivemind", "uvloop", "bitsandbytes"}
