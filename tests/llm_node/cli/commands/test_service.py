"""`llm-node service`, with fakes of the programs of systemd and launchd that record their arguments."""

import os
import plistlib
import shlex
import shutil
import stat
import subprocess
import sys
from pathlib import Path

import pytest

from node.storage.home import Home
from protocol.identity import hold_identity
from tests.llm_node.cli.runner import done, invoke, refused
from tests.protocol.samples import identity

ADDRESS = f"/ip4/127.0.0.1/tcp/1/p2p/{identity(1).peer_id}"


class Machine:
    """A user's folder, and a home whose path has characters with a meaning in units and shells."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.home = Home.at(folder / 'my 100% "$home"')
        self.option = f"--home={self.home.root}"
        (folder / "bin").mkdir()
        for program in ("systemctl", "loginctl", "launchctl"):
            self.answer(program, "")

    def answer(self, program: str, script: str) -> None:
        path = self.folder / "bin" / program
        path.write_text(f'#!/bin/sh\necho {program} "$@" >> "$HOME/calls"\n{script}\n')
        path.chmod(0o755)

    def calls(self) -> list[str]:
        path = self.folder / "calls"
        return path.read_text().splitlines() if path.exists() else []

    def files(self) -> dict[str, Path]:
        """The files of the service, by suffix."""
        return {path.suffix: path for path in self.folder.rglob("llm-node-*.*")}

    def install(self, *options: str) -> str:
        return done("service", "install", "join", "--peer", ADDRESS, *options, self.option)


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("PATH", f"{tmp_path / 'bin'}{os.pathsep}{os.environ['PATH']}")
    monkeypatch.delenv("XDG_CONFIG_HOME", raising=False)
    monkeypatch.setattr(sys, "platform", "linux")
    monkeypatch.chdir(tmp_path)
    return Machine(tmp_path)


def test_a_unit_is_installed_started_and_removed(machine: Machine) -> None:
    machine.install("--name", "a\\b", "--no-compile")
    unit = machine.files()[".service"]
    escaped = rf'"join" "--home={machine.folder}/my 100%% \"$home\"" "--name=a\\b" "--no-compile"'
    assert f'\nExecStart=":{sys.executable}" "-P" "-m" "llm_node" {escaped}\n' in unit.read_text()
    assert "\nRestart=on-failure\nRestartSec=300\n" in unit.read_text()
    assert machine.calls() == [
        "systemctl --user daemon-reload",
        f"systemctl --user enable --now {unit.name}",
        "loginctl --no-ask-password enable-linger",
    ]
    assert "already has a service" in refused("service", "install", "join", "--peer", ADDRESS, machine.option)
    done("service", "remove", machine.option)
    assert f"systemctl --user disable --now {unit.name}" in machine.calls()
    assert machine.files() == {}
    assert "has no service" in refused("service", "status", machine.option)


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="install systemd to verify units")
def test_systemd_accepts_the_unit(machine: Machine) -> None:
    machine.install()
    command = ["systemd-analyze", "--user", "verify", str(machine.files()[".service"])]
    variables = os.environ | {"XDG_RUNTIME_DIR": str(machine.folder)}
    verified = subprocess.run(command, env=variables, capture_output=True, text=True)
    assert verified.returncode == 0
    assert "llm-node" not in verified.stderr


def test_only_the_owner_can_read_the_link(machine: Machine) -> None:
    assert ADDRESS not in machine.install("--dry-run") + machine.install()
    files = machine.files()
    assert ADDRESS not in files[".service"].read_text() + "".join(machine.calls())
    assert files[".env"].read_text().endswith(f"\nLLM_NODE_PEER={ADDRESS}\n")
    assert stat.S_IMODE(files[".env"].stat().st_mode) == 0o600


def test_limits_are_saved_once_so_that_a_restart_keeps_later_changes(machine: Machine) -> None:
    machine.install("--duty", "50")
    assert "duty = 50" in machine.home.limits.read_text()
    assert "duty" not in machine.files()[".service"].read_text()


def test_a_dry_run_changes_nothing(machine: Machine) -> None:
    assert "Would run systemctl --user enable --now" in machine.install("--duty=50", "--dry-run")
    assert (machine.files(), machine.calls(), machine.home.limits.exists()) == ({}, [], False)
    machine.install()
    before = machine.files(), machine.calls()
    assert "Would delete" in done("service", "remove", "--dry-run", machine.option)
    assert (machine.files(), machine.calls()) == before


def test_a_bootstrap_node_gets_the_absolute_path_of_its_manifest(machine: Machine) -> None:
    Path("run.toml").touch()
    shown = done("service", "install", "bootstrap", "run.toml", "--http", "0.0.0.0:80", "--dry-run", machine.option)
    assert f'"{machine.folder}/run.toml" "--http=0.0.0.0:80"\n' in shown


@pytest.mark.parametrize(
    ("command", "message"),
    [
        (["export"], "runs join, bootstrap or relay"),
        (["join"], "no run to continue"),
        (["join", "--peer", "llmnode1abc"], "link"),
        (["join", "--peer", ADDRESS, "--name", "a\nExecStop=x"], "printable"),
        (["bootstrap", "missing.toml"], "name the manifest"),
    ],
)
def test_a_command_that_cannot_work_is_not_installed(machine: Machine, command: list[str], message: str) -> None:
    assert message in refused("service", "install", *command, machine.option)
    assert (machine.files(), machine.calls()) == ({}, [])


def test_a_home_in_use_gets_no_service(machine: Machine) -> None:
    with hold_identity(machine.home.identity):
        assert "another process uses" in refused("service", "install", "join", "--peer", ADDRESS, machine.option)


def test_without_systemd_no_files_are_left(machine: Machine) -> None:
    machine.answer("systemctl", "echo Failed to connect to bus >&2; exit 1")
    assert "Failed to connect to bus" in refused("service", "install", "join", "--peer", ADDRESS, machine.option)
    assert machine.files() == {}


def test_refused_lingering_is_only_a_warning(machine: Machine) -> None:
    machine.answer("loginctl", "exit 1")
    assert "only while you are logged in" in machine.install()
    assert ".service" in machine.files()


@pytest.mark.parametrize(
    ("state", "words", "code"),
    [
        ("running", ": running", 0),
        ("auto-restart", "failed with exit code 1", 1),
        ("dead", "not running", 1),
        ("stop", "systemd says: stop", 1),
    ],
)
def test_the_status_says_whether_the_node_runs(machine: Machine, state: str, words: str, code: int) -> None:
    machine.install()
    machine.answer("systemctl", f"echo SubState={state}; echo ExecMainStatus=1")
    result = invoke("service", "status", machine.option)
    assert words in result.stdout
    assert result.exit_code == code


def test_macos_gets_a_private_launch_agent(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    machine.install("--data", "a&b", "--duty=50")
    path = machine.files()[".plist"]
    agent = plistlib.loads(path.read_bytes())
    assert agent["ProgramArguments"][4:] == ["join", machine.option, f"--data={machine.folder}/a&b"]
    assert agent["EnvironmentVariables"]["LLM_NODE_PEER"] == ADDRESS
    assert (agent["KeepAlive"], agent["ThrottleInterval"]) == ({"SuccessfulExit": False}, 300)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    done("service", "remove", machine.option)
    domain = f"gui/{os.getuid()}"
    assert machine.calls()[::2] == [
        f"launchctl bootstrap {domain} {path}",
        f"launchctl bootout {domain}/{agent['Label']}",
    ]
    assert machine.files() == {}


def test_on_macos_a_node_has_ended_before_launchd_could_kill_it(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    machine.install()
    node = "trap 'sleep 0.1; echo handed over >> calls; exit' TERM; echo; while :; do sleep 0.02; done"
    with subprocess.Popen(["sh", "-c", node], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        machine.answer("launchctl", f"printf 'state = running\\n\\tpid = {process.pid}\\n'")
        done("service", "remove", machine.option)
        process.kill()
    assert machine.calls()[-2] == "handed over"
    assert "bootout" in machine.calls()[-1]


def test_a_service_gets_the_variables_that_change_what_a_node_does(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    kept = {"CUDA_VISIBLE_DEVICES": "", "HSA_OVERRIDE_GFX_VERSION": "11.0.0", "WANDB_API_KEY": "it's secret"}
    for name, value in (kept | {"HF_HOME": "disk", "LLM_NODE_NAME": "attic", "AWS_SECRET_ACCESS_KEY": "x"}).items():
        monkeypatch.setenv(name, value)
    printed = machine.install("--dry-run") + machine.install()
    assert "WANDB_API_KEY" in printed
    assert "secret" not in printed.replace(str(machine.folder), "")
    variables = dict(word.split("=", 1) for word in shlex.split(machine.files()[".env"].read_text()))
    assert variables.items() >= (kept | {"HF_HOME": str(machine.folder / "disk")}).items()
    assert "AWS_SECRET_ACCESS_KEY" not in variables
    assert '"--name=attic"' in machine.files()[".service"].read_text()


def test_a_dry_run_makes_no_home(machine: Machine) -> None:
    done("service", "install", "join", "--peer", ADDRESS, "--dry-run", f"--home={machine.folder / 'new'}")
    assert not (machine.folder / "new").exists()


@pytest.mark.parametrize(
    ("script", "words", "code"),
    [
        ("echo state = running", ": running", 0),
        ("echo state = not running", "starts again", 1),
        ("exit 113", "not loaded", 1),
    ],
)
def test_the_status_of_a_launch_agent(
    machine: Machine, monkeypatch: pytest.MonkeyPatch, script: str, words: str, code: int
) -> None:
    monkeypatch.setattr(sys, "platform", "darwin")
    machine.install()
    machine.answer("launchctl", script)
    result = invoke("service", "status", machine.option)
    assert words in result.stdout
    assert result.exit_code == code


def test_the_default_home_has_a_plain_name_and_an_empty_option_is_left_out(machine: Machine) -> None:
    shown = done(
        "service", "install", "join", "--peer", ADDRESS, "--data=", "--dry-run", f"--home={machine.folder}/.llm-node"
    )
    assert "enable --now llm-node.service" in shown
    assert "--data" not in shown


def test_a_folder_for_units_that_cannot_be_made_is_reported(machine: Machine) -> None:
    (machine.folder / ".config").touch()
    assert "cannot write" in refused("service", "install", "join", "--peer", ADDRESS, machine.option)
    assert machine.files() == {}


def test_a_missing_systemctl_is_reported(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(machine.folder))
    assert "cannot run systemctl" in refused("service", "install", "join", "--peer", ADDRESS, machine.option)
    assert machine.files() == {}


def test_a_file_that_cannot_be_deleted_is_reported(machine: Machine) -> None:
    machine.install()
    path = machine.files()[".env"]
    path.unlink()
    path.mkdir()
    assert f"cannot delete {path}" in refused("service", "remove", machine.option)
