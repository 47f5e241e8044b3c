"""The wheel has everything that the program needs, and runs without the checkout. Nothing is downloaded."""

import json
import os
import shutil
import subprocess
import sys
import sysconfig
import venv
import zipfile
from pathlib import Path

import pytest

from tests.net.process import ROOT
from tests.net.swarm import LISTEN, RUN_SETTINGS, init_arguments

PACKAGES = ("averaging", "bootstrap", "kernels", "model", "node", "protocol")
VARIABLES = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")

pytestmark = pytest.mark.net


def run(*command: object, folder: Path, **variables: str) -> str:
    done = subprocess.run([*map(str, command)], cwd=folder, env=VARIABLES | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def build_wheel(folder: Path, **variables: str) -> Path:
    """Build from a copy, so that the checkout gets no build files."""
    source = folder / "source"
    for package in PACKAGES:
        shutil.copytree(ROOT / package, source / package, ignore=shutil.ignore_patterns("__pycache__", "*.so"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    run(*PIP, "wheel", "--no-deps", "--no-index", "--no-build-isolation", source, folder=folder, **variables)
    shutil.rmtree(source)
    (wheel,) = folder.glob("*.whl")
    return wheel


def install(wheel: Path, folder: Path) -> Path:
    """Install into a new environment, and return its `bin`. It gets the dependencies from the folder of ours.

    Python does not read the .pth files of that folder, so the editable installation of the checkout is not found.
    """
    venv.create(folder, symlinks=True)
    run(*PIP, "--python", folder / "bin" / "python", "install", "--no-deps", "--no-index", wheel, folder=folder)
    (packages,) = folder.glob("lib/*/site-packages")
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))
    return folder / "bin"


def files_in(wheel: Path) -> set[str]:
    with zipfile.ZipFile(wheel) as archive:
        return {name for name in archive.namelist() if ".dist-info/" not in name}


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_wheel(tmp_path_factory.mktemp("wheel"))


def test_the_wheel_has_every_file_of_the_packages_and_both_extensions(wheel: Path) -> None:
    paths = [path for package in PACKAGES for path in (ROOT / package).rglob("*") if path.is_file()]
    sources = {
        str(path.relative_to(ROOT)) for path in paths if path.suffix not in (".pyc", ".so") and path.name[0] != "."
    }
    suffix = sysconfig.get_config_var("EXT_SUFFIX")
    assert files_in(wheel) == sources | {
        f"kernels/_outer_step{suffix}",
        f"kernels/_int8{suffix}",
        f"node/pipeline/planning/_simulate{suffix}",
    }


def test_without_a_c_compiler_only_the_extensions_are_missing(wheel: Path, tmp_path: Path) -> None:
    plain = build_wheel(tmp_path, CC="no-such-compiler")
    assert files_in(plain) == {name for name in files_in(wheel) if not name.endswith(".so")}


def test_the_installed_wheel_trains_outside_the_checkout_even_with_a_long_tmpdir(wheel: Path, tmp_path: Path) -> None:
    programs = install(wheel, tmp_path / "environment")
    code = f"for name in {PACKAGES}: print(__import__(name).__file__)"
    assert all(
        Path(line).is_relative_to(tmp_path)
        for line in run(programs / "python", "-c", code, folder=tmp_path).splitlines()
    )
    temporary = tmp_path / ("t" * 90)
    temporary.mkdir()
    program, organiser = programs / "llm-node", f"--home={tmp_path / 'organiser'}"
    run(program, *init_arguments(tmp_path, RUN_SETTINGS), organiser, folder=tmp_path)
    command = [str(program), "bootstrap", "run.toml", LISTEN, "--events", organiser]
    with subprocess.Popen(command, cwd=tmp_path, env=VARIABLES, stdout=subprocess.PIPE, text=True) as bootstrap:
        try:
            assert bootstrap.stdout is not None
            link = next(event["link"] for event in map(json.loads, bootstrap.stdout) if event["event"] == "serving")
            join = program, "join", LISTEN, "--rounds=2", "--no-compile", "--events", "--home=peer"
            output = run(*join, folder=tmp_path, LLM_NODE_PEER=link, TMPDIR=str(temporary))
        finally:
            bootstrap.terminate()
    assert json.loads(output.splitlines()[-1])["tokens"] > 0
