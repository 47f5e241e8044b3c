"""Finds the control groups (cgroups) of this process.

Linux manages the limits of containers and services in a tree of cgroups. The limit of a group also
applies to all groups below it.
"""

from collections.abc import Iterator
from pathlib import Path, PurePosixPath


def control_groups(filesystem: Path, controller: str) -> Iterator[Path]:
    """Folders of this process's group and of all groups above it. In a container some of these folders may not exist,
    because it only sees the part of the tree that begins with its own group."""
    try:
        lines = (filesystem / "proc/self/cgroup").read_text().splitlines()
    except OSError:  # not Linux
        return
    for line in lines:
        _, controllers, group = line.split(":", 2)
        if controllers and controller not in controllers.split(","):
            continue
        # cgroup v2 has one tree for everything.
        top = filesystem / "sys/fs/cgroup" / (controller if controllers else "")
        names = PurePosixPath(group).parts[1:]
        yield from (top.joinpath(*names[:depth]) for depth in range(len(names) + 1))
