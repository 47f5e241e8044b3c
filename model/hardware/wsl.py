"""What is special about WSL, the Linux inside Windows."""

import platform
from pathlib import Path

import psutil

MEMORY_REMEDY = (
    "give WSL more memory: in Windows, write the lines `[wsl2]` and, for example, `memory=24GB` into "
    "%UserProfile%\\.wslconfig, and run `wsl --shutdown`"
)
_WINDOWS_FILE_SYSTEMS = ("9p", "drvfs", "virtiofs")


def is_wsl() -> bool:
    """Whether this process runs in WSL. That includes the containers of Docker Desktop."""
    return "microsoft" in platform.release().lower()


def ram_remedy() -> str:
    """How to get more RAM, as the last part of an error message. By default, WSL gets half of the computer's."""
    return MEMORY_REMEDY if is_wsl() else "use a machine with more memory"


def is_on_windows_drive(path: Path) -> bool:
    """Whether WSL has to ask Windows for each access to `path`, which need not exist."""
    file_systems = {Path(mount.mountpoint): mount.fstype for mount in psutil.disk_partitions(all=True)}
    path = path.resolve()
    nearest = next((file_systems[folder] for folder in (path, *path.parents) if folder in file_systems), None)
    return nearest in _WINDOWS_FILE_SYSTEMS
