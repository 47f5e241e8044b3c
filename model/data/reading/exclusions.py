"""Decides which files of a folder are not meant as data: ignored files, dependencies, generated files and credentials.

All that git ignores is left out, also by the ignore files above the folder. But data folders are often ignored as a whole,
so the rules that ignore a whole named folder do not count. A symbolic link is left out if its target is.
"""

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property, lru_cache
from pathlib import Path

from pathspec import GitIgnoreSpec, RegexPattern

from model.data.reading.streams import as_file
from model.data.reading.text import decode
from protocol.errors import DataError
from protocol.helpers.safe_text import escaped

IGNORED = "listed in an ignore file"
_IGNORE_FILES = (".git/info/exclude", ".gitignore", ".ignore")
"""A later one overrides an earlier one."""
_EVERYTHING = re.compile(r"/?(\*\*/)?\*\*?\s*")
_PLACEHOLDER = re.compile(r"\..*|readme.*", re.IGNORECASE)
_KEPT_PLACEHOLDER = re.compile(rf"!(/|\*\*/)?({_PLACEHOLDER.pattern}|\*/)", re.IGNORECASE)
_DEPENDENCIES = frozenset({"node_modules", "bower_components", "jspm_packages", "site-packages", "dist-packages"})
_ENVIRONMENT_MARKERS = ("pyvenv.cfg", "conda-meta")
_VENDORED = re.compile(r"_?vendor(ed)?|(third|3rd)[-_]?party|pods", re.IGNORECASE)
"""These names mean dependencies only in source code, which has one of `_PROJECT_MARKERS`."""
_PROJECT_MARKERS = (
    ".git", ".gitignore", "package.json", "pyproject.toml", "setup.py", "go.mod", "Cargo.toml", "composer.json", "Gemfile",
    "Podfile", "Makefile", "CMakeLists.txt",
)  # fmt: skip
_FILE_NAMES = {
    "a lock file": re.compile(
        r".*\.lock(b|file)?|.*[-.]lock\.(json|ya?ml)|npm-shrinkwrap\.json|go(\.work)?\.sum|package\.resolved|pylock\..*toml"
    ),
    "minified": re.compile(r".*([-.]min\.([cm]?js|css)|\.([cm]?js|css|ts)\.map)(\.gz)?"),
    "a drawing": re.compile(r".*\.(svg|eps|ai|drawio|excalidraw)"),
    "named like a file with credentials": re.compile(
        r".*\.(env|key|pem|ppk|ovpn|tfvars|tfstate(\.backup)?)|id_(rsa|dsa|ecdsa|ed25519)|_?netrc|pgpass(\.conf)?|htpasswd"
        r"|kubeconfig|(secrets?|credentials|passwords?)(\.(txt|csv|json|ya?ml|toml|ini|xml|properties))?"
    ),
}
_MINIFIABLE = (".js", ".mjs", ".cjs", ".css")
_HEAD_BYTES = 32 * 1024
_MINIFIED_LINE_BYTES = 500


@dataclass(frozen=True, slots=True)
class _IgnoreRule:
    """A line of an ignore file in the folder `base`."""

    base: str
    pattern: RegexPattern
    is_for_folders: bool

    def matches(self, path: str, *, is_folder: bool) -> bool:
        """pathspec also matches all that is inside a matching folder. Then `!src` would undo `*.pem` there, unlike in git."""
        found = self.pattern.match_file(path[len(self.base) :])
        return found is not None and not found.match.lastgroup and (is_folder or not self.is_for_folders)


class Exclusions:
    """The rules for one folder of `--data`. With `is_repository`, those of a git repository around such a folder."""

    def __init__(self, folder: Path, *, is_repository: bool = False) -> None:
        self._folder = folder
        self._root = Path(os.path.realpath(folder))
        self._is_repository = is_repository
        self._rules = lru_cache(maxsize=128)(self._read_rules)
        self._dropped: list[_IgnoreRule] = []

    @cached_property
    def _repository(self) -> Exclusions | None:
        """The repository's rules, except those that ignore the whole folder. None if there is no repository."""
        top = next((parent for parent in (self._root, *self._root.parents) if os.path.exists(parent / ".git")), None)
        if top is None:
            return None
        repository = Exclusions(top, is_repository=True)
        # A made-up name is ignored by "data/" and "data/*", but not by "*.json".
        any_file = self._root / "any file"
        if repository._ignores(any_file) and not repository._keeps_a_file(self._root):
            rules = repository._rules(self._root)
            repository._dropped = [rule for rule in rules if rule.matches(str(any_file), is_folder=False)]
        return repository

    def _keeps_a_file(self, folder: Path) -> bool:
        paths = [] if self._ignores(folder) or not os.access(folder, os.R_OK) else folder.iterdir()
        kept = (path for path in paths if not (_PLACEHOLDER.fullmatch(path.name) or self._is_listed(path)))
        return any(not path.is_dir() or (not path.is_symlink() and self._keeps_a_file(path)) for path in kept)

    def _ignores(self, path: Path) -> bool:
        return any(self._is_listed(parent) for parent in (path, *path.parents) if self._root in parent.parents)

    def _is_listed(self, path: Path) -> bool:
        is_folder = os.path.isdir(path)
        for rule in reversed(self._rules(path.parent)):
            if rule.matches(str(path), is_folder=is_folder) and rule not in self._dropped:
                return bool(rule.pattern.include)
        return False

    def reason(self, path: Path) -> str:
        """Why a file or subfolder is left out; empty if it is read. Its parents must have been checked already.

        Raises:
            DataError: an ignore file cannot be read.
        """
        paths = [self._root / path.relative_to(self._folder)]
        if (target := Path(os.path.realpath(path))) != paths[0]:
            paths += [parent for parent in (target, *target.parents) if self._root in parent.parents]
        return next(filter(None, map(self._own_reason, paths)), "")

    def _own_reason(self, path: Path) -> str:
        is_folder = os.path.isdir(path)
        if is_folder and self._has_dependencies(path):
            return "dependencies"
        if self._is_listed(path) or (self._repository and self._repository._is_listed(path)):
            return IGNORED
        if is_folder:
            return ""
        by_name = (reason for reason, names in _FILE_NAMES.items() if names.fullmatch(path.name.lower()))
        return next(by_name, "") or ("minified" if _is_minified(path) else "")

    def _has_dependencies(self, folder: Path) -> bool:
        if _VENDORED.fullmatch(folder.name):
            return any(
                _has_any(parent, _PROJECT_MARKERS) for parent in folder.parents if parent.is_relative_to(self._root)
            )
        return folder.name in _DEPENDENCIES or _has_any(folder, _ENVIRONMENT_MARKERS)

    def _read_rules(self, folder: Path) -> list[_IgnoreRule]:
        """The rules that hold in a folder. The last one that matches decides."""
        lines = [line for name in _IGNORE_FILES for line in _lines(folder / name)]
        if folder != self._root:
            return [*self._rules(folder.parent), *_parse(lines, folder)]
        if self._is_repository:
            lines = [line for path in _outside_ignore_files(folder) for line in _lines(path)] + lines
        # "*" with "!.gitignore" is a usual way to ignore the folder itself. With other exceptions, it chooses files.
        elif all(_KEPT_PLACEHOLDER.fullmatch(line) for line in lines if line.startswith("!")):
            lines = [line for line in lines if not _EVERYTHING.fullmatch(line)]
        return list(_parse(lines, folder))


def _outside_ignore_files(top: Path) -> list[Path]:
    """The user's global ignore file, and the one that a worktree or submodule keeps in another folder."""
    default = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"), "git", "ignore")
    own = _ask_git(top, "rev-parse", "--git-path", "info/exclude")
    return [top / (_ask_git(top, "config", "--path", "core.excludesFile") or default), top / own]


def _ask_git(folder: Path, *arguments: str) -> str:
    """Empty if git has no answer or is not installed."""
    try:
        return os.fsdecode(subprocess.run(["git", *arguments], cwd=folder, capture_output=True).stdout).strip()
    except OSError:
        return ""


def _lines(path: Path) -> list[str]:
    try:
        content = path.read_bytes() if os.path.isfile(path) else b""
    except OSError as error:
        raise DataError(f"cannot read {escaped(str(path))}: {error.strerror}; check its permissions") from None
    return decode(as_file([content])).read().lstrip("\ufeff").splitlines()


def _parse(lines: list[str], folder: Path) -> Iterator[_IgnoreRule]:
    for line in lines:
        is_for_folders = line.rstrip().endswith("/")
        with suppress(ValueError, re.error):  # git also passes over a pattern that is not valid
            for pattern in GitIgnoreSpec.from_lines([line.rstrip()[:-1] if is_for_folders else line]).patterns:
                if pattern.include is not None:
                    yield _IgnoreRule(os.path.join(folder, ""), pattern, is_for_folders)


def _has_any(folder: Path, names: tuple[str, ...]) -> bool:
    return any(os.path.exists(folder / name) for name in names)


def _is_minified(path: Path) -> bool:
    """Whether most of the beginning of a script or style sheet is in very long lines."""
    if path.suffix.lower() in _MINIFIABLE:
        with suppress(OSError), path.open("rb") as file:  # an error is reported when the file is read
            head = file.read(_HEAD_BYTES)
            return sum(len(line) for line in head.splitlines() if len(line) > _MINIFIED_LINE_BYTES) > len(head) / 2
    return False
