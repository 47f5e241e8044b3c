"""A node as a launch agent of macOS. The keys are those of the manual launchd.plist(5)."""

from __future__ import annotations

import os
import plistlib
from pathlib import Path

from llm_node.service.manager import RESTART_S, STOP_S, DeleteFile, Job, RunProgram, Step, WriteFile, service_name
from protocol.errors import UserError

_REMEDY = "this user must be logged in at the Mac's screen (docs/guides/always-on.md)"


class Launchd:
    """The `ServiceManager` of macOS."""

    def __init__(self, home: Path) -> None:
        self._name = service_name(home)
        self._domain = f"gui/{os.getuid()}"
        self._log = home / "service.log"
        self.file = Path(os.path.expanduser("~/Library/LaunchAgents")) / f"{self._name}.plist"
        self.log_command = ["tail", "-f", str(self._log)]

    def install_steps(self, job: Job) -> list[Step]:
        agent = {
            "Label": self._name,
            "ProgramArguments": job.arguments,
            "EnvironmentVariables": job.secrets,
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},
            "ThrottleInterval": RESTART_S,
            "ExitTimeOut": STOP_S,
            "StandardOutPath": str(self._log),
            "StandardErrorPath": str(self._log),
        }
        return [
            WriteFile(self.file, plistlib.dumps(agent).decode(), is_private=True),
            RunProgram(["launchctl", "bootstrap", self._domain, str(self.file)], _REMEDY),
        ]

    def remove_steps(self) -> list[Step]:
        stop = ["launchctl", "bootout", f"{self._domain}/{self._name}"]
        return [RunProgram(stop, "the node was probably not running", is_optional=True), DeleteFile(self.file)]

    def state(self) -> tuple[bool, str]:
        try:
            shown = RunProgram(["launchctl", "print", f"{self._domain}/{self._name}"], _REMEDY).apply()
        except UserError:
            return False, "not loaded; it starts at your next login"
        if "state = running" in shown:
            return True, "running"
        return False, f"not running; after a failure it starts again within {RESTART_S // 60} minutes"
