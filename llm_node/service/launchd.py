"""A node as a launch agent of macOS. The keys are those of the manual launchd.plist(5)."""

import os
import plistlib
from pathlib import Path

from llm_node.service.manager import RESTART_S, DeleteFile, Job, RunProgram, Step, StopNode, WriteFile, service_name
from node.storage.layout import HomeFile
from protocol.errors import UserError

_REMEDY = "this user must be logged in at the Mac's screen (docs/guides/always-on.md)"
_MAX_EXIT_S = 60
"""launchd lowers a longer `ExitTimeOut` to this. That is too short for a hand-over, so `remove_steps` stops the node itself."""


class Launchd:
    """The `ServiceManager` of macOS."""

    def __init__(self, home: Path) -> None:
        self._name = service_name(home)
        self._domain = f"gui/{os.getuid()}"
        self._show = RunProgram(["launchctl", "print", f"{self._domain}/{self._name}"], _REMEDY)
        self._log = home / HomeFile.SERVICE_LOG
        self.file = Path(os.path.expanduser("~/Library/LaunchAgents")) / f"{self._name}.plist"
        self.log_command = ["tail", "-f", str(self._log)]

    def install_steps(self, job: Job) -> list[Step]:
        agent = {
            "Label": self._name,
            "ProgramArguments": job.arguments,
            "EnvironmentVariables": job.variables,
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},
            "ThrottleInterval": RESTART_S,
            "ExitTimeOut": _MAX_EXIT_S,
            "StandardOutPath": str(self._log),
            "StandardErrorPath": str(self._log),
        }
        return [
            WriteFile(self.file, plistlib.dumps(agent).decode(), is_private=True),
            RunProgram(["launchctl", "bootstrap", self._domain, str(self.file)], _REMEDY),
        ]

    def remove_steps(self) -> list[Step]:
        unload = ["launchctl", "bootout", f"{self._domain}/{self._name}"]
        return [
            StopNode(self._show),
            RunProgram(unload, "the node was probably not running", is_optional=True),
            DeleteFile(self.file),
        ]

    def state(self) -> tuple[bool, str]:
        try:
            shown = self._show.apply()
        except UserError:
            return False, "not loaded; it starts at your next login"
        if "state = running" in shown:
            return True, "running"
        return False, f"not running; after a failure it starts again within {RESTART_S // 60} minutes"
