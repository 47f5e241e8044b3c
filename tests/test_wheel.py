"""The wheel installs one name, and runs without the checkout and beside a user's modules. Nothing is downloaded."""

import importlib.metadata
import json
import os
import re
import subprocess
import sys
import sysconfig
import tomllib
import venv
import zipfile
from pathlib import Path

import pytest

from tests import ROOT
from tests.installing import BUILD_WARNINGS, PACKAGES, VARIABLES, copy_of_sources
from tests.net.swarm import LISTEN, RUN_SETTINGS, init_arguments

EXTENSIONS = {
    f"{name}.abi3-{sysconfig.get_config_var('SOABI_PLATFORM')}.so"
    for name in ("kernels/_lattice_ops", "kernels/_int8", "node/pipeline/planning/_simulate")
}
SETTINGS = tomllib.loads((ROOT / "pyproject.toml").read_text())
PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check")

pytestmark = [pytest.mark.net, pytest.mark.expects_warning(BUILD_WARNINGS)]


def run(*command: object, folder: Path, **variables: str) -> str:
    done = subprocess.run([*map(str, command)], cwd=folder, env=VARIABLES | variables, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def build(kind: str, source: Path, **variables: str) -> Path:
    """Build a "wheel", an "sdist" or an "editable" wheel, as pip does."""
    code = f"import setuptools.build_meta as b; b.build_{kind}('{kind}')"
    run(sys.executable, "-Pc", code, folder=source, **variables)
    (built,) = (source / kind).iterdir()
    return built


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
    """A wheel that was built from the sdist."""
    folder = tmp_path_factory.mktemp("wheel")
    run("tar", "-xf", build("sdist", copy_of_sources(folder)), folder=folder)
    (unpacked,) = folder.glob("llm_node-*")
    return build("wheel", unpacked)


@pytest.fixture(scope="module")
def plain_wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A wheel that was built without a C compiler."""
    return build("wheel", copy_of_sources(tmp_path_factory.mktemp("plain")), CC="no-such-compiler")


@pytest.fixture(scope="module")
def programs(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The `bin` of an environment with the wheel and a fake of Hugging Face's package `kernels`."""
    folder = tmp_path_factory.mktemp("environment")
    programs = install(wheel, folder)
    (packages,) = folder.glob("lib/*/site-packages")
    (packages / "kernels.py").write_text("OWNER = 'Hugging Face'")
    requirements = importlib.metadata.requires("transformers") or []
    version = next(found[1] for line in requirements if (found := re.match(r"kernels.*?>=([\d.]+)", line)))
    metadata = packages / f"kernels-{version}.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text(f"Name: kernels\nVersion: {version}\n")
    return programs


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A user's folder, whose modules have the same names as ours."""
    (tmp_path / "protocol").mkdir()
    for name in ("model.py", "node.py", "protocol/__init__.py"):
        (tmp_path / name).write_text("OWNER = 'user'")
    return tmp_path


@pytest.mark.slow
def test_the_wheel_has_every_file_and_the_extensions_below_one_name(wheel: Path) -> None:
    def sources(package: str) -> set[str]:
        paths = (path for path in (ROOT / package).rglob("*") if path.is_file() and path.name[0] != ".")
        return {str(path.relative_to(ROOT)) for path in paths if path.suffix not in (".pyc", ".so")}

    program = EXTENSIONS.union(*map(sources, PACKAGES))
    assert files_in(wheel) == sources("llm_node") | {f"llm_node/_program/{name}" for name in program}


@pytest.mark.slow
def test_without_a_c_compiler_only_the_extensions_are_missing(wheel: Path, plain_wheel: Path) -> None:
    assert files_in(plain_wheel) == {name for name in files_in(wheel) if not name.endswith(".so")}


@pytest.mark.slow
def test_the_wheel_is_tagged_for_every_supported_python(wheel: Path) -> None:
    oldest = SETTINGS["project"]["requires-python"].removeprefix(">=").replace(".", "")
    assert wheel.name.split("-")[2:4] == [f"cp{oldest}", "abi3"]


@pytest.mark.slow
def test_the_test_of_a_release_accepts_only_a_wheel_with_the_extensions(
    programs: Path, plain_wheel: Path, tmp_path: Path
) -> None:
    def check(programs: Path) -> subprocess.CompletedProcess[str]:
        command = SETTINGS["tool"]["cibuildwheel"]["test-command"]
        variables = VARIABLES | {"PATH": f"{programs}{os.pathsep}{os.environ['PATH']}"}
        return subprocess.run(command, shell=True, cwd=tmp_path, env=variables, capture_output=True, text=True)

    assert check(programs).returncode == 0
    refused = check(install(plain_wheel, tmp_path / "environment"))
    assert refused.returncode != 0
    assert "not compiled" in refused.stdout


@pytest.mark.slow
@pytest.mark.expects_warning("Editable installation")
def test_an_editable_installation_has_one_name_and_the_extensions(tmp_path: Path) -> None:
    source = copy_of_sources(tmp_path)
    programs = install(build("editable", source), tmp_path / "environment")
    specs = f"filter(None, map(importlib.util.find_spec, {('llm_node', *PACKAGES)}))"
    # transformers brings another package with the name `kernels`.
    code = f"import importlib.util; print([s.name for s in {specs} if not s.origin.startswith({sys.prefix!r})])"
    assert run(programs / "python", "-c", code, folder=tmp_path) == "['llm_node']\n"
    assert run(programs / "llm-node", "--version", folder=tmp_path).startswith("llm-node ")
    assert all((source / name).is_file() for name in EXTENSIONS)


@pytest.mark.slow
def test_python_m_llm_node_and_its_children_ignore_the_modules_of_the_current_folder(
    programs: Path, project: Path
) -> None:
    (project / "tokenizers.py").write_text("raise ImportError('this module belongs to the user')")
    doctor = str(programs / "python"), "-m", "llm_node", "doctor", "--json", "--home=home"
    # Its exit code depends on the machine.
    findings = subprocess.run(doctor, cwd=project, env=VARIABLES, capture_output=True, text=True).stdout
    assert "the native kernels load" in findings
    assert "belongs to the user" not in findings


SCRIPT = f"""
import sys
import torch
import llm_node

llm_node.Swarm
print(llm_node.create_run(torch.nn.Linear(64, 64), home="home"))
print([name for name in {(*PACKAGES, "hivemind")} if name in sys.modules])
import kernels, model
print(kernels.OWNER, model.OWNER)
"""


@pytest.mark.slow
def test_a_script_uses_the_api_and_keeps_its_own_modules(programs: Path, project: Path) -> None:
    (project / "train.py").write_text(SCRIPT)
    assert run(programs / "python", "train.py", folder=project).splitlines() == ["run.toml", "[]", "Hugging Face user"]
    assert (project / "run.toml").is_file()


@pytest.mark.slow
def test_mypy_finds_the_types_of_the_api(programs: Path, project: Path) -> None:
    (project / "typed.py").write_text("import llm_node\nreveal_type(llm_node.create_run)")
    # Checking torch and transformers would take a minute.
    (project / "mypy.ini").write_text("[mypy]\nfollow_imports = skip\n[mypy-llm_node.*]\nfollow_imports = normal")
    output = run(sys.executable, "-m", "mypy", f"--python-executable={programs / 'python'}", "typed.py", folder=project)
    assert "-> pathlib.Path" in output


LIBRARIES = """
import logging, pathlib, sys
import llm_node
sys.path.insert(0, str(pathlib.Path(llm_node.__file__).with_name("_program")))
logging.basicConfig(stream=sys.stdout)
import llm_node.results.tasks
import bitsandbytes, transformers.integrations.hub_kernels  # bitsandbytes looks only on CPUs with AVX512-BF16
"""


@pytest.mark.slow
def test_libraries_in_our_processes_do_not_take_our_kernels_for_those_of_hugging_face(
    programs: Path, project: Path
) -> None:
    assert "kernels" not in run(programs / "python", "-c", LIBRARIES, folder=project)


@pytest.mark.slow
def test_the_installed_wheel_trains_in_a_users_folder_even_with_a_long_tmpdir(programs: Path, project: Path) -> None:
    temporary = project / ("t" * 90)
    temporary.mkdir()
    program, organiser = programs / "llm-node", f"--home={project / 'organiser'}"
    run(program, *init_arguments(project, RUN_SETTINGS), organiser, folder=project)
    command = [str(program), "bootstrap", "run.toml", LISTEN, "--events", organiser]
    with subprocess.Popen(command, cwd=project, env=VARIABLES, stdout=subprocess.PIPE, text=True) as bootstrap:
        try:
            assert bootstrap.stdout is not None
            link = next(event["link"] for event in map(json.loads, bootstrap.stdout) if event["event"] == "serving")
            join = program, "join", LISTEN, "--rounds=5", "--no-compile", "--events", "--home=peer"
            output = run(*join, folder=project, LLM_NODE_PEER=link, TMPDIR=str(temporary))
            status = "status", "--json", "--timeout=300", f"--peer={link}"
            document = run(program, *status, folder=project, TMPDIR=str(temporary))
        finally:
            bootstrap.terminate()
    assert json.loads(output.splitlines()[-1])["tokens"] > 0
    assert json.loads(document)["run"]["name"] == "my-run"
