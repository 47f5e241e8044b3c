"""A node as a user unit of systemd. The formats are those of the manuals systemd.service(5) and systemd.syntax(7)."""

import os
import shlex
from pathlib import Path

from llm_node.service.manager import RESTART_S, STOP_S, DeleteFile, Job, RunProgram, Step, WriteFile, service_name

_UNIT = """\
# Written by llm-node service install.
[Unit]
Description=Train a language model with llm-node

[Service]
ExecStart={command}
EnvironmentFile=%E/systemd/user/{name}.env
Restart=on-failure
RestartSec={restart_s}
# A node that is stopped before it trains ends with 130.
SuccessExitStatus=130
# Only the node gets SIGTERM, because it needs its network daemon to announce that it leaves.
KillMode=mixed
TimeoutStopSec={stop_s}

[Install]
WantedBy=default.target
"""
_NO_LINGERING = "the node runs only while you are logged in, until you run: sudo loginctl enable-linger $USER"


class Systemd:
    """The `ServiceManager` of Linux."""

    def __init__(self, home: Path) -> None:
        self._name = service_name(home)
        folder = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config")) / "systemd" / "user"
        self.file = folder / f"{self._name}.service"
        self._secrets = self.file.with_suffix(".env")  # not in the unit, which people paste into bug reports
        self.log_command = ["journalctl", "--follow", "--user-unit", self._name]

    def install_steps(self, job: Job) -> list[Step]:
        program, *arguments = job.arguments
        command = " ".join(map(_quote, [f":{program}", *arguments]))  # after a colon, $ is a normal character
        unit = _UNIT.format(command=command, name=self._name, restart_s=RESTART_S, stop_s=STOP_S)
        secrets = "".join(f"{name}={shlex.quote(value)}\n" for name, value in job.variables.items())
        return [
            WriteFile(self._secrets, secrets, is_private=True),
            WriteFile(self.file, unit),
            _systemctl("daemon-reload"),
            _systemctl("enable", "--now", self.file.name),
            RunProgram(["loginctl", "--no-ask-password", "enable-linger"], _NO_LINGERING, is_optional=True),
        ]

    def remove_steps(self) -> list[Step]:
        """Lingering stays on, because other services of the user may need it."""
        return [
            _systemctl("disable", "--now", self.file.name),
            DeleteFile(self.file),
            DeleteFile(self._secrets),
            _systemctl("daemon-reload"),
        ]

    def state(self) -> tuple[bool, str]:
        shown = _systemctl("show", self.file.name, "--property=SubState,ExecMainStatus").apply()
        values = dict(line.split("=", 1) for line in shown.splitlines() if "=" in line)
        match values.get("SubState"):
            case "running":
                return True, "running"
            case "auto-restart":
                code = values.get("ExecMainStatus")
                return False, f"failed with exit code {code}; it starts again within {RESTART_S // 60} minutes"
            case "dead":
                return False, "not running, because the run has ended or the service was stopped"
            case other:
                return False, f"not running (systemd says: {other})"


def _systemctl(*arguments: str) -> RunProgram:
    remedy = "this needs systemd, and a login as this user without su or sudo (docs/guides/always-on.md)"
    return RunProgram(["systemctl", "--user", *arguments], remedy)


def _quote(word: str) -> str:
    return '"' + word.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%") + '"'
