"""Explains why llm-node cannot run on this system. It needs only the standard library, and also runs on older Pythons.

pyproject.toml leaves out the packages that cannot be installed on Windows and on Intel Macs. So the installation succeeds
there, and the user gets this explanation instead of a failed build.
"""

import platform
import sys

_DARWIN_OF_MACOS_14 = 23
_WINDOWS = """Windows is supported only through WSL, the Linux inside Windows. To set it up:
  1. In PowerShell as administrator, run `wsl --install`. Then restart the computer.
  2. Open Ubuntu from the Start menu. A GPU uses the driver of Windows, so install none in Ubuntu.
  3. In Ubuntu, run `sudo apt update && sudo apt install -y build-essential git pipx && pipx install uv && pipx ensurepath`.
  4. In a new Ubuntu window, install llm-node again (docs/start/install.md), and run `llm-node doctor`."""


def platform_problem() -> str | None:
    """The cause and the remedy; None if this system is supported."""
    if platform.system() == "Windows":
        return _WINDOWS
    if sys.version_info < (3, 14):  # noqa: UP036  # reached in an older environment of a clone
        return f"Python {platform.python_version()} is too old; install llm-node again with Python 3.15"
    if platform.system() != "Darwin":
        return None
    if platform.machine() != "arm64":
        return (
            "PyTorch has no build for Intel Macs; use a Mac with Apple silicon or a Linux machine. If this Mac has Apple "
            "silicon, install llm-node again with a Python for arm64"
        )
    # Not `platform.mac_ver`, which says 10.16 in a Python that was built for old versions.
    if int(platform.release().partition(".")[0]) < _DARWIN_OF_MACOS_14:
        return "macOS 14 or newer is needed; update macOS"
    return None
