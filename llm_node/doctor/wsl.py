"""Checks that apply only in WSL."""

from collections.abc import Iterator

import psutil

from llm_node.doctor.finding import Finding
from model.hardware.wsl import MEMORY_REMEDY, is_on_windows_drive, is_wsl
from node.runtime.home import Home
from node.units import gibibytes


def check_wsl(home: Home) -> Iterator[Finding]:
    """Name WSL's memory limit, and warn of a home on a Windows drive. Other systems get no finding."""
    if not is_wsl():
        return
    limit = f"limited to {gibibytes(psutil.virtual_memory().total)} of memory, by default half of the computer's"
    yield Finding("wsl", "ok", f"{limit}; if that is too little, {MEMORY_REMEDY}")
    if is_on_windows_drive(home.root):
        yield Finding(
            "wsl",
            "warning",
            f"{home.root} is on a Windows drive, where files are much slower and may delay training",
            "move this folder into Linux, for example to ~/.llm-node, and give that as --home",
        )
