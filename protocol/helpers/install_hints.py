"""Tells the user how to add a package to this installation, or how to repair it. It imports only the standard library.

The environments of `uv tool` and pipx have no pip, so each needs its own command. No command here fetches `llm-node` by
name: this project is not on PyPI, and a package of that name there would be a stranger's.
"""

import importlib.metadata
import importlib.util
import shlex
import sys
from importlib.machinery import PathFinder
from pathlib import Path

from protocol.errors import UserError

_SOURCE = Path(__file__).parents[2]


def require_package(package: str, *, extra: str, purpose: str, error: type[UserError] = UserError) -> None:
    """Check that an optional package is installed, without importing it.

    Args:
        package: its name on PyPI. With underscores for hyphens, this must be the name of its module.
        extra: its group in pyproject.toml.
        purpose: what needs it, as the beginning of a sentence.

    Raises:
        UserError: of the class `error`, if it is missing.
    """
    if importlib.util.find_spec(package.replace("-", "_")) is None:
        raise error(f"{purpose} needs the package {package}; install it with: {install_command(package, extra=extra)}")


def install_command(package: str, *, extra: str) -> str:
    """The shell command that installs all packages of an extra; only `package` if llm-node itself is not installed."""
    requirements = _requirements(extra) or [package]
    if _is_from_pipx():
        return shlex.join(["pipx", "inject", Path(sys.prefix).name, *requirements])
    return shlex.join([*_pip_install(), *requirements])


def repair_remedy() -> str:
    """What to do if a required package is missing or damaged. pipx remembers where llm-node came from."""
    if _is_from_pipx():
        return f"run: {shlex.join(['pipx', 'reinstall', Path(sys.prefix).name])}"
    if _is_from_uv_tool():  # `uv tool upgrade` would forget the choice of torch's build
        return "repeat your `uv tool install` command with --reinstall (docs/start/install.md)"
    if _runs_from_source():
        return f"run: {shlex.join([*_pip_install(), '--force-reinstall', '--editable', str(_SOURCE)])}"
    return "install llm-node again (docs/start/install.md)"


def _runs_from_source() -> bool:
    return (_SOURCE / "constraints.txt").exists() and (_SOURCE / "pyproject.toml").exists()


def _is_from_uv_tool() -> bool:
    return (Path(sys.prefix) / "uv-receipt.toml").exists()


def _is_from_pipx() -> bool:
    return (Path(sys.prefix) / "pipx_metadata.json").exists()


def _pip_install() -> list[str]:
    # Not `importlib.util.find_spec`: setuptools takes that for an import of pip, unloads distutils and prints a warning.
    if PathFinder.find_spec("pip") is None:  # uv has made this environment
        return ["uv", "pip", "install", "--python", sys.executable]
    return [sys.executable, "-m", "pip", "install"]


def _requirements(extra: str) -> list[str]:
    try:
        lines = importlib.metadata.requires("llm-node") or []
    except importlib.metadata.PackageNotFoundError:
        return []
    return [line.partition(";")[0] for line in lines if line.endswith(f'extra == "{extra}"')]
