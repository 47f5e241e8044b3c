"""Errors that the user can fix: the program prints one line on standard error and ends with exit code 1.

Unreachable addresses, and ports and identities that are in use, are tested in tests/net/test_commands.py, the options
of the commands in tests/llm_node/cli/, and manifests that a volunteer downloads in tests/node/peer/test_find_run.py.
"""

import asyncio
import contextlib
import logging
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

import llm_node.cli.main as program
from kernels.threads import in_threads
from llm_node.cli import app as cli
from llm_node.cli.running.terminal import _run
from node.computing.compute import ThreadCompute
from node.learners.full_model_learner import FullModelLearner
from node.storage.home import Home
from protocol.errors import DataError, UserError
from protocol.helpers.denormals import CAN_FLUSH
from protocol.helpers.state_files import copy_of
from protocol.identity import Identity
from protocol.run.manifest_file import manifest_to_toml
from tests.model.data.reading.server import Page, serving
from tests.node.homes import History, left_home, newest_checkpoint
from tests.node.runs import Run
from tests.protocol.samples import flip_bit
from tests.strict.plugin import STARTUP

Refusal = Callable[..., str]
ROOT = Path(program.__file__).parents[2]
ANY_PORT = "--listen=/ip4/127.0.0.1/tcp/0"
"""The default port of a bootstrap node may be in use on this machine."""
ADDRESS = f"/ip4/127.0.0.1/tcp/1/p2p/{Identity.generate(bytes(32)).peer_id}"


@pytest.fixture
def refusal(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Refusal:
    """A function that runs the program in this process and returns its error message."""

    def run_program(*arguments: object) -> str:
        monkeypatch.setattr(sys, "argv", ["llm-node", *map(str, arguments)])
        with pytest.raises(SystemExit) as ended:
            program.main()
        line = ended.value.code
        assert isinstance(line, str)  # Python prints it, and the exit code is 1
        assert line.startswith("llm-node: ")
        assert "\n" not in line
        assert line.isprintable()
        assert capsys.readouterr() == ("", "")
        return line

    return run_program


def separately(*arguments: object, code: str = "", path: Path | None = None) -> subprocess.CompletedProcess[str]:
    """Run the program in a separate process.

    Args:
        arguments: of the command line.
        code: statements to execute first.
        path: a folder from which modules are imported instead of the installed ones.
    """
    script = f"import sys; {code or 'pass'}; sys.argv[0] = 'llm-node'; from llm_node.cli.main import main; main()"
    folders = [*([str(path)] if path else []), str(ROOT), STARTUP]
    return subprocess.run(
        [sys.executable, "-c", script, *map(str, arguments)],
        env=os.environ | {"PYTHONPATH": os.pathsep.join(folders)},
        capture_output=True,
        text=True,
    )


def one_line(done: subprocess.CompletedProcess[str]) -> str:
    """The error message of a command that has failed; it must be the only output."""
    assert done.returncode == 1, done
    assert done.stdout == ""
    (line,) = done.stderr.splitlines()
    assert line.startswith("llm-node: ")
    return line


# ---- the organiser's manifest file


@pytest.fixture
def organiser(run: Run, tmp_path: Path) -> tuple[Home, Path]:
    """A home with an identity and the files of a run, and the path of the run's manifest."""
    home = Home.at(tmp_path / "home")
    identity = Identity.load_or_create(home.identity)
    signed, store = run
    shutil.copytree(store.root, home.prepared)
    manifest = signed.manifest.model_copy(update={"organiser": identity.peer_id})
    path = tmp_path / "run.toml"
    path.write_text(manifest_to_toml(manifest))
    return home, path


def edit(old: str, new: str) -> Callable[[str], str]:
    def change(text: str) -> str:
        assert text.count(old) == 1
        return text.replace(old, new)

    return change


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("change", "message"),
    [
        (edit("snapshot_interval_s =", "patrners = 1\nsnapshot_interval_s ="), "sync.patrners: unknown key"),
        (edit("[inner]", "[sync]"), "not valid TOML"),
        (edit("num_heads = 2", "num_heads = 3"), "hidden_size 32 is not divisible by num_heads 3"),
        (lambda text: text.replace("seed = 0", "seed = 1"), "initial_state.sha256 does not fit"),
        (lambda text: text.replace('index = "', 'index = "00'), "data.index"),
        (lambda text: text[: text.index("[inner]")], "missing; add it"),
    ],
)
def test_a_manifest_with_a_mistake_is_refused(
    organiser: tuple[Home, Path], refusal: Refusal, change: Callable[[str], str], message: str
) -> None:
    home, path = organiser
    path.write_text(change(path.read_text()))
    before = path.read_bytes()
    assert message in refusal("bootstrap", path, ANY_PORT, "--home", home.root)
    assert path.read_bytes() == before
    assert home.runs() == []


def test_a_manifest_of_another_organiser_is_refused(
    organiser: tuple[Home, Path], refusal: Refusal, tmp_path: Path
) -> None:
    home, path = organiser
    shutil.copytree(home.prepared, tmp_path / "other" / "prepared")
    assert "organiser" in refusal("bootstrap", path, ANY_PORT, "--home", tmp_path / "other")


@pytest.mark.parametrize("kind", ["missing", "a folder", "not text"])
def test_a_manifest_that_cannot_be_read_is_an_error(refusal: Refusal, tmp_path: Path, kind: str) -> None:
    path = tmp_path / "run.toml"
    if kind == "a folder":
        path.mkdir()
    elif kind == "not text":
        path.write_bytes(bytes(range(256)))
    assert "llm-node init" in refusal("bootstrap", path, ANY_PORT, "--home", tmp_path / "home")


@pytest.mark.slow
@pytest.mark.net
def test_the_hub_is_reached_with_a_timeout_of_decades(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with serving({"*": Page(status=401)}) as address:
        variables = {"ENDPOINT": address, "HOME": str(tmp_path), "HUB_OFFLINE": "0", "HUB_ETAG_TIMEOUT": "1500000000"}
        for name, value in variables.items():
            monkeypatch.setenv(f"HF_{name}", value)
        assert "hf auth login" in one_line(separately("estimate", "--model=owner/model"))


# ---- slow imports

PRINT_SLOW_IMPORTS = "import atexit; atexit.register(lambda: print({'torch', 'hivemind'} & set(sys.modules)))"


def test_the_list_of_runs_needs_no_slow_imports(tmp_path: Path) -> None:
    History(tmp_path).add("old", has_snapshot=True)
    listed = separately("runs", "--home", tmp_path, code=PRINT_SLOW_IMPORTS).stdout
    assert "  Settings: length: " in listed
    assert listed.endswith("\nset()\n")


@pytest.mark.slow
@pytest.mark.parametrize("command", [("join", "--peer"), ("join", "--listen"), ("bootstrap", "run.toml", "--listen")])
def test_malformed_addresses_are_reported_before_the_slow_imports(command: tuple[str, ...]) -> None:
    done = separately(*command, "nonsense", code=PRINT_SLOW_IMPORTS)
    assert (done.returncode, done.stdout) == (1, "set()\n")
    assert "'nonsense' is not a" in done.stderr


# ---- keys


@pytest.mark.parametrize(
    "damage",
    [lambda key: key.write_bytes(os.urandom(68)), lambda key: key.write_bytes(b""), lambda key: key.chmod(0o644)],
    ids=["garbage", "empty", "readable by all"],
)
def test_an_unusable_key_file_is_reported_and_never_overwritten(
    refusal: Refusal, tmp_path: Path, damage: Callable[[Path], object]
) -> None:
    home = Home.at(tmp_path)
    Identity.load_or_create(home.identity)
    copy_of(home.identity).unlink()
    damage(home.identity)
    before = home.identity.read_bytes()
    line = refusal("join", "--peer", ADDRESS, "--home", tmp_path)
    assert str(home.identity) in line
    assert refusal("identity", "show", "--home", tmp_path) == line
    assert home.identity.read_bytes() == before


# ---- checkpoints


@pytest.mark.expects_warning("checkpoint was damaged")
def test_a_damaged_checkpoint_is_a_warning_if_an_earlier_one_can_be_used(
    run: Run,
    learner: FullModelLearner,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    home = left_home(tmp_path, run, learner)
    flip_bit(newest_checkpoint(home))
    monkeypatch.setattr(logging.root, "handlers", [])  # pytest's handlers would take the warning
    monkeypatch.setattr(sys, "argv", ["llm-node", "export", str(tmp_path / "out"), "--home", str(home.root)])
    with pytest.raises(SystemExit) as ended:
        program.main()
    assert not ended.value.code
    output, errors = capsys.readouterr()
    assert "after round 1" in output
    (line,) = errors.splitlines()
    assert line.startswith("llm-node: warning: ")
    assert "was damaged" in line


# ---- errors inside tasks


async def raising(error: Exception) -> None:
    raise error


def test_an_error_in_nested_tasks_is_raised_without_its_exception_groups() -> None:
    async def deep(error: Exception) -> None:
        async with asyncio.TaskGroup() as outer:
            outer.create_task(asyncio.sleep(3600))
            async with asyncio.TaskGroup() as inner:
                inner.create_task(raising(error))

    for error in (UserError("fix it"), DataError("fix it")):
        with pytest.raises(type(error), match=r"^fix it$"):
            _run(deep(error))


def test_a_bug_is_not_hidden_by_an_expected_error_at_the_same_time() -> None:
    async def both() -> None:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(raising(UserError("fix it")))
            tasks.create_task(raising(ZeroDivisionError()))

    with pytest.raises(ExceptionGroup) as caught:
        _run(both())
    assert caught.value.subgroup(ZeroDivisionError) is not None


def test_an_interrupted_command_ends_with_exit_code_130(monkeypatch: pytest.MonkeyPatch) -> None:
    async def interrupted() -> None:
        raise asyncio.CancelledError

    with pytest.raises(KeyboardInterrupt):
        _run(interrupted())

    def press(*_args: object, **_options: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("llm_node.cli.whole_run.demo.run_demo", press)
    monkeypatch.setattr(sys, "argv", ["llm-node", "demo"])
    with pytest.raises(SystemExit) as ended:
        program.main()
    assert ended.value.code == 130
    monkeypatch.setattr(cli, "app", press)  # as if Ctrl-C came while typer builds the commands
    with pytest.raises(SystemExit) as ended:
        program.main()
    assert ended.value.code == 130
    monkeypatch.setattr(cli, "__getattr__", press, raising=False)
    monkeypatch.delattr(cli, "app")  # as if Ctrl-C came while the modules are loaded
    with pytest.raises(SystemExit) as ended:
        program.main()
    assert ended.value.code == 130


# ---- the machine


@pytest.mark.parametrize(
    "command", [["join"], ["bootstrap", "run.toml"], ["status", "--peer", ADDRESS], ["generate", "x"], ["demo"]]
)
def test_a_full_or_read_only_folder_for_temporary_files_is_reported(
    refusal: Refusal, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, command: list[str]
) -> None:

    def none_usable() -> None:
        raise FileNotFoundError(2, "No usable temporary directory found")

    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(tempfile, "gettempdir", none_usable)
    assert "cannot write temporary files" in refusal(*command)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("package", "arguments"),
    [
        ("typer", ["--help"]),
        ("rich", ["--help"]),
        ("pydantic", ["--help"]),
        ("torch", ["generate", "x"]),
        ("hivemind", ["join", "--peer", ADDRESS]),
    ],
)
def test_a_missing_package_is_reported_with_a_remedy(package: str, arguments: list[str], tmp_path: Path) -> None:
    home = [] if arguments[0] == "--help" else ["--home", tmp_path]
    line = one_line(separately(*arguments, *home, code=f"sys.modules[{package!r}] = None"))
    assert f"the package {package} is missing; " in line
    assert " pip install " in line
    assert not (tmp_path / "run.toml").exists()


@pytest.mark.slow
def test_the_demo_works_in_a_folder_that_has_its_own_module_named_model(tmp_path: Path) -> None:
    (tmp_path / "model.py").write_text("raise SystemExit('not ours')")
    one_peer = "import llm_node.cli.whole_run.demo as d; skills = d.make_skills()[:1]; d.make_skills = lambda: skills"
    done = separately(
        "demo", "--tokens=3k", code=f"import os; os.chdir({str(tmp_path)!r}); del sys.path[0]; {one_peer}"
    )
    assert (done.returncode, done.stderr) == (0, "")
    assert "Numbers            0/50 correct" in done.stdout
    assert (tmp_path / "demo-run" / "exported" / "model.safetensors").exists()


@pytest.mark.slow
def test_a_package_built_for_another_machine_is_reported(tmp_path: Path) -> None:
    (tmp_path / "torch.py").write_text(
        "raise ImportError('libc.so.6: version `GLIBC_2.99` not found\\n(required by it)', name='torch')\n"
    )
    line = one_line(separately("generate", "x", "--home", tmp_path / "home", path=tmp_path))
    assert "the package torch cannot be loaded on this machine" in line
    assert "GLIBC_2.99" in line


@pytest.mark.slow
def test_objects_in_cycles_are_freed_at_the_exit() -> None:
    """Otherwise libraries that use nanobind, such as Triton, print dozens of lines about leaks."""
    code = """
import gc, os, llm_node.__main__
class Cycle:
    def __del__(self, write=os.write): write(2, b"freed")
cycle = Cycle()
cycle.itself = cycle
gc.freeze()  # as `train` does
llm_node.__main__.main()
"""
    assert subprocess.run([sys.executable, "-c", code, "--version"], capture_output=True).stderr == b"freed"


@pytest.mark.skipif(not CAN_FLUSH, reason="only for x86 CPUs")
def test_all_threads_of_a_command_treat_denormal_numbers_as_zero(monkeypatch: pytest.MonkeyPatch) -> None:
    denormal = torch.full((1 << 17,), 1e-40)
    small = torch.full((1 << 17,), 1e-20)
    num_threads = torch.get_num_threads()
    counts = []

    def count_nonzero(_: object = None) -> int:
        return int(torch.cat((denormal * 1e30, small * small)).view(torch.int32).count_nonzero())

    async def command() -> None:
        with contextlib.closing(ThreadCompute()) as compute:
            await compute.run(torch.set_num_threads, 2)
            for run in (compute.run, compute.run_in_second_thread, asyncio.to_thread):
                counts.append(await run(count_nonzero))
            counts.extend(await compute.run(in_threads, count_nonzero, [1, 2]))

    monkeypatch.setattr("llm_node.cli.app.app", lambda: asyncio.run(command()))
    program.main()
    torch.set_num_threads(num_threads)
    assert counts == [0] * 5
    assert count_nonzero() == len(denormal) + len(small)
