"""Everything that we load or keep secret is in a folder that only its owner can use.

There are three kinds of such folders: a home, the cache of compiled code, and temporary folders. `tempfile` gives the last
kind a random name and mode 0700. The other two have predictable names, so another user may have made them first.

The Python API loads this file by its path, so it imports only the standard library.
"""

import atexit
import contextlib
import errno
import grp
import os
import pwd
import shutil
import stat
import sysconfig
import tempfile
from pathlib import Path

_ROOT = 0
_OTHER_USERS = stat.S_IRWXG | stat.S_IRWXO
_COMPILE_CACHE = "llm-node-compiled"


def make_private(folder: Path) -> bool:
    """Create the folder, or close an existing one to other users. Returns whether its permissions were changed.

    Raises:
        OSError: that is not possible; `strerror` says why.
    """
    for path in (*reversed(folder.parents), folder):
        if not path.is_dir():
            path.mkdir(mode=0o700, exist_ok=True)
    if problem := why_never_private(folder):
        raise PermissionError(errno.EPERM, problem)
    mode = stat.S_IMODE(folder.stat().st_mode)
    if not mode & _OTHER_USERS:
        return False
    folder.chmod(mode & ~_OTHER_USERS)
    if folder.stat().st_mode & _OTHER_USERS:
        raise OSError(errno.ENOTSUP, "its drive ignores permissions, so other users could read it")
    return True


def why_never_private(folder: Path) -> str:
    """Why `make_private` refuses this existing folder; empty if it does not. Nothing is changed."""
    status = folder.stat()
    if status.st_uid != os.geteuid() or _is_foreign(folder):
        return "it belongs to another user"
    if not status.st_mode & _OTHER_USERS:
        return ""
    # Root owns / and /tmp, but must not close them. And other users keep their access to files that they have opened.
    is_shared = status.st_mode & stat.S_ISVTX or folder.samefile("/") or any(map(_is_foreign, folder.iterdir()))
    return "it is shared with other users" if is_shared else ""


def use_private_compile_cache() -> None:
    """Give torch and Triton a private cache, in this process and its children. They run the code that they find there.

    torch's default is /tmp/torchinductor_USER, whoever owns that. A folder from the environment is checked too, because torch
    writes its default there, for example in a script that starts a peer.
    """
    cache = private_cache()
    os.environ["TORCHINDUCTOR_CACHE_DIR"] = cache
    os.environ["TRITON_CACHE_DIR"] = _cache_in(os.environ.get("TRITON_CACHE_DIR")) or cache
    os.environ["TORCHINDUCTOR_CPP_CACHE_PRECOMPILE_HEADERS"] = "0"  # torch keeps these only in its default folder
    os.environ.setdefault("TRITON_DEFAULT_FP_FUSION", "1")  # its present default; Triton 3.9 warns if it is not set
    _use_python_as_system_headers()


def _use_python_as_system_headers() -> None:
    """Triton's launcher includes Python.h after the C library's headers, so Python 3.15 redefines `_POSIX_C_SOURCE`.
    That is harmless, but gcc warns of it in 12 lines, unless Python.h is a system header. Errors are still printed."""
    folders = [*os.environ.get("C_INCLUDE_PATH", "").split(os.pathsep), sysconfig.get_config_var("INCLUDEPY")]
    os.environ["C_INCLUDE_PATH"] = os.pathsep.join(dict.fromkeys(filter(None, folders)))


def private_cache() -> str:
    """The folder for compiled code, and for other results that can be computed again."""
    usual = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return _cache_in(os.environ.get("TORCHINDUCTOR_CACHE_DIR")) or _cache_in(usual) or _temporary_cache()


def _cache_in(parent: str | None) -> str | None:
    """A private folder in `parent`; None if there can be none, or if another user could replace it later."""
    if not parent or parent.startswith("~"):  # this user has no home folder
        return None
    with contextlib.suppress(OSError):
        folder = Path(parent) if Path(parent).name == _COMPILE_CACHE else Path(parent, _COMPILE_CACHE)
        folder = Path(os.path.realpath(folder.parent), folder.name)
        if not folder.is_symlink():
            make_private(folder)
            if os.access(folder, os.W_OK) and not any(map(_lets_others_rename, folder.parents)):
                return str(folder)
    return None


def _temporary_cache() -> str:
    try:
        parent = tempfile.mkdtemp(prefix="llm-node-")
    except OSError:
        return os.devnull  # compiling then fails
    atexit.register(shutil.rmtree, parent, ignore_errors=True)
    return os.path.join(parent, _COMPILE_CACHE)


def _is_foreign(path: Path) -> bool:
    return path.lstat().st_uid not in (os.geteuid(), _ROOT)


def _lets_others_rename(folder: Path) -> bool:
    """Whether another user can rename what we have put into this folder."""
    status = folder.stat()
    writers = stat.S_IWOTH | stat.S_IWGRP
    with contextlib.suppress(KeyError):  # many systems give each user a group with the same name
        if grp.getgrgid(status.st_gid).gr_name == pwd.getpwuid(os.geteuid()).pw_name:
            writers = stat.S_IWOTH
    return _is_foreign(folder) or bool(status.st_mode & writers and not status.st_mode & stat.S_ISVTX)
