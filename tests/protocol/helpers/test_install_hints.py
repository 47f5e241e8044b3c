"""Hints for missing packages fit the way in which llm-node was installed, and never fetch `llm-node` from PyPI."""

import json
import shlex
import subprocess
import sys
from pathlib import Path
from unittest import mock

import pytest

from protocol.errors import UserError
from protocol.helpers.install_hints import install_command, repair_remedy, require_package, upgrade_remedy

PACKAGES = ["datasets>=4.0", "pyarrow>=18"]


@pytest.fixture(autouse=True)
def requirements(monkeypatch: pytest.MonkeyPatch) -> None:
    lines = ["torch<3,>=2.11", 'opacus>=1.5; extra == "privacy"', *(f'{each}; extra == "data"' for each in PACKAGES)]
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
    assert (result.stderr, shlex.split(result.stdout)[1:4]) == ("", ["-m", "pip", "install"])


def test_a_missing_package_is_reported_with_all_packages_of_its_extra(monkeypatch: pytest.MonkeyPatch) -> None:
    require_package("pyarrow", extra="data", purpose="parquet")
    monkeypatch.setitem(sys.modules, "pyarrow", None)
    with pytest.raises(UserError, match=r"^parquet needs the package pyarrow; ") as caught:
        require_package("pyarrow", extra="data", purpose="parquet")
    assert shlex.split(str(caught.value).partition("with: ")[2])[-2:] == PACKAGES


@pytest.mark.parametrize(
    ("marker", "expected"),
    [
        ("pipx_metadata.json", "pipx upgrade llm-node"),
        (
            "uv-receipt.toml",
            "uv tool install --python {minor} --torch-backend auto --reinstall-package llm-node '{clone}[data]'",
        ),
        ("pyvenv.cfg", "uv pip install --python '{python}' --reinstall-package llm-node '{clone}'"),
    ],
)
def test_an_installed_copy_is_upgraded_from_its_clone_with_its_own_tool(
    prefix: Path, monkeypatch: pytest.MonkeyPatch, marker: str, expected: str
) -> None:
    (prefix / marker).touch()
    clone = prefix.parent / "my clone"
    (clone / ".git").mkdir(parents=True)
    (clone / "pyproject.toml").touch()
    install_from(monkeypatch, {"url": clone.as_uri(), "dir_info": {}})
    command = expected.format(clone=clone, python=sys.executable, minor=f"3.{sys.version_info.minor}")
    assert upgrade_remedy() == f"run: git -C '{clone}' pull && {command}"
    (clone / ".git").rmdir()
    assert upgrade_remedy() == f"put the new version into {clone}, then run: {command}"
    (clone / "pyproject.toml").unlink()
    assert upgrade_remedy().startswith("install the new version in the same way")


def install_from(monkeypatch: pytest.MonkeyPatch, origin: dict[str, object] | None) -> None:
    """Pretend that llm-node was installed from this place, with the extra `data` but not `privacy`."""
    text = origin and json.dumps(origin)
    monkeypatch.setattr("protocol.helpers.install_hints._SOURCE", Path(sys.prefix))
    monkeypatch.setattr("importlib.metadata.distribution", lambda _: mock.Mock(**{"read_text.return_value": text}))
    monkeypatch.setattr("importlib.metadata.metadata", lambda _: mock.Mock(get_all=lambda _: ["data", "privacy"]))
    monkeypatch.setattr("importlib.metadata.distributions", lambda name: [name in ("datasets", "pyarrow")])


def test_a_copy_from_a_git_address_is_upgraded_from_there_and_never_by_name(
    prefix: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    install_from(monkeypatch, {"url": "https://example.org/llm-node.git", "vcs_info": {"vcs": "git"}})
    assert upgrade_remedy().endswith(" git+https://example.org/llm-node.git")
    install_from(monkeypatch, None)
    assert upgrade_remedy().startswith("install the new version in the same way")


def test_a_clone_with_its_own_environment_is_upgraded_in_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in (".git", "constraints.txt", "pyproject.toml"):
        (tmp_path / name).touch()
    monkeypatch.setattr("protocol.helpers.install_hints._SOURCE", tmp_path)
    monkeypatch.setattr(sys, "prefix", str(tmp_path / ".venv"))
    pip = f"{sys.executable} -m pip install --constraint {tmp_path}/constraints.txt --editable {tmp_path}"
    assert upgrade_remedy() == f"run: git -C {tmp_path} pull && {pip}"
