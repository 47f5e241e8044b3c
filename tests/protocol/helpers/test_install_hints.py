"""Hints for missing packages fit the way in which llm-node was installed, and never fetch `llm-node` from PyPI."""

import shlex
import subprocess
import sys
from importlib.metadata import PackageNotFoundError
from pathlib import Path
from unittest import mock

import pytest

from protocol.errors import UserError
from protocol.helpers.install_hints import install_command, repair_remedy, require_package

PACKAGES = ["datasets>=4.0", "pyarrow>=18"]


@pytest.fixture(autouse=True)
def requirements(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = [
        "torch<3,>=2.11",
        'opacus>=1.5; extra == "privacy"',
        *(f'{package}; extra == "data"' for package in PACKAGES),
    ]
    monkeypatch.setattr("importlib.metadata.requires", lambda _: lines)


@pytest.fixture
def prefix(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An environment without pip."""
    folder = tmp_path / "llm-node"
    folder.mkdir()
    monkeypatch.setattr(sys, "prefix", str(folder))
    monkeypatch.setattr(sys, "executable", str(folder / "my python"))
    monkeypatch.setattr("protocol.helpers.install_hints.PathFinder", mock.Mock(**{"find_spec.return_value": None}))
    return folder


def test_an_environment_of_uv_is_extended_with_uv(prefix: Path) -> None:
    (prefix / "uv-receipt.toml").touch()
    command = shlex.split(install_command("pyarrow", extra="data"))
    assert command == ["uv", "pip", "install", "--python", sys.executable, *PACKAGES]
    assert "`uv tool install` command with --reinstall" in repair_remedy()


def test_an_environment_of_pipx_is_extended_with_pipx(prefix: Path) -> None:
    (prefix / "pipx_metadata.json").touch()
    assert shlex.split(install_command("pyarrow", extra="data")) == ["pipx", "inject", "llm-node", *PACKAGES]
    assert repair_remedy() == "run: pipx reinstall llm-node"


def test_looking_for_pip_does_not_make_setuptools_warn() -> None:
    """Its import hook does so only once, and only after something has imported distutils. Hence a new process."""
    code = "import setuptools, protocol.helpers.install_hints as i; print(i.install_command('pyarrow', extra='data'))"
    result = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert result.stderr == ""
    assert " pip install " in result.stdout


def test_a_missing_package_is_reported_with_all_packages_of_its_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    require_package("pyarrow", extra="data", purpose="parquet")
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(UserError, match=r"^parquet needs the package pyarrow; ") as caught:
        require_package("pyarrow", extra="data", purpose="parquet")
    assert shlex.split(str(caught.value).partition("with: ")[2])[-2:] == PACKAGES


def test_an_unknown_kind_of_installation_gets_general_hints(prefix: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("importlib.metadata.requires", mock.Mock(side_effect=PackageNotFoundError))
    monkeypatch.setattr("protocol.helpers.install_hints._SOURCE", prefix)
    assert install_command("pyarrow", extra="data").endswith(" pyarrow")
    assert repair_remedy().startswith("install llm-node again")
