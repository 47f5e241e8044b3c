"""Documents, docstrings and comments name only files, folders and modules that exist.

A path may leave out its first folders, as in `rule/slice.py` or `slice.py`.
"""

import functools
import re
from pathlib import Path

import pytest

from tests import ROOT

PACKAGES = ("averaging", "bootstrap", "kernels", "llm_node", "model", "node", "protocol", "tests")
FOLDERS = (*PACKAGES, "docs", ".ci", ".github")
OUTSIDE_THE_REPOSITORY = {
    "coverage.py",  # the name of a package
    "llm_node/_program",  # a folder of the wheel
    "llm_node.frozen",  # a key in the metadata of a file of weights
    "files/",  # the user's folder in docs/guides/mirrors.md
}

_STRING = '""".*?"""'
_PYTHON_PROSE = re.compile(rf"(^ *r?{_STRING}|# [^\n]*)|{_STRING}", re.MULTILINE | re.DOTALL)
"""Captures docstrings and comments, and skips other long strings. `ast` and `tokenize` would take much longer."""
_START = r"(?<![\w./~*}>$-])(?:\.\.?/)*"
_FILE = r"(?:[\w.-]+/)*\w[\w-]*\.(?:py|md|c)\b(?!\.\w)"
_FOLDER = r"(?:[a-z_]+/)+(?!\.?[\w*{<$-])"
_BELOW_THE_TOP = rf"(?:{'|'.join(map(re.escape, FOLDERS))})(?:/[\w.-]*\w)+"
_PATH = re.compile(rf"{_START}({_FILE}|{_FOLDER}|{_BELOW_THE_TOP})")
_VARIABLE = r"model\.\w+\b(?!\.\w)"  # `model.eval` and `model.safetensors` do not mean our package
_DOTTED = re.compile(rf"{_START}(?!{_VARIABLE})((?:{'|'.join(PACKAGES)})(?:\.(?!(?:py|md)\b)\w+)+)")


@functools.cache
def project_files() -> list[Path]:
    paths = [*ROOT.glob("*.md"), *(path for folder in FOLDERS for path in (ROOT / folder).rglob("*"))]
    return [path.relative_to(ROOT) for path in paths if path.is_file() and "__pycache__" not in path.parts]


@functools.cache
def existing_paths() -> set[str]:
    """All files and folders, also without their first folders."""
    paths = {path for file in project_files() for path in (file, *file.parents)}
    return {"/".join(path.parts[start:]) for path in paths for start in range(len(path.parts))}


def is_module_or_member(dotted_name: str) -> bool:
    """A member counts if its module mentions it."""
    names = dotted_name.split(".")
    for end in range(len(names), 0, -1):
        module = ROOT.joinpath(*names[:end])
        for file in (module.with_suffix(".py"), module / "__init__.py"):
            if file.exists():
                code = _PYTHON_PROSE.sub("", file.read_text())
                return end == len(names) or names[end] in re.findall(r"\w+", code)
    return False


def dead_names(text: str, *, is_python: bool = False) -> list[str]:
    if is_python:
        text = "\n".join(_PYTHON_PROSE.findall(text))
    paths = [path for path in _PATH.findall(text) if path.rstrip("/") not in existing_paths()]
    modules = [name for name in _DOTTED.findall(text) if not is_module_or_member(name)]
    return [name for name in paths + modules if name not in OUTSIDE_THE_REPOSITORY]


def test_documents_docstrings_and_comments_have_no_dead_names() -> None:
    found = [
        f"{file}: {name}"
        for file in project_files()
        if file.suffix in (".py", ".md", ".yml")
        for name in dead_names((ROOT / file).read_text(), is_python=file.suffix == ".py")
    ]
    assert not found, "Correct these names:\n" + "\n".join(found)


@pytest.mark.parametrize(
    "name",
    [
        "node/peer/gone.py",
        "averaging/peer.py",
        "gone.py",
        "docs/gone.md",
        "gone/",
        "node/gone/",
        "node/gone",
        "node.gone",
        "node.peer.peer.Gone",
        "bootstrap.document.StatusDocument",
        "model.initial_weights.initialise",
    ],
)
def test_each_kind_of_dead_name_is_found(name: str) -> None:
    assert dead_names(f"See {name}.") == [name]
    assert dead_names(f'def f():\n    """One line.\n\n    See `{name}`.\n    """', is_python=True) == [name]
    assert dead_names(f'path = "other.py"  # as in {name}', is_python=True) == [name]


def test_existing_names_and_those_of_other_projects_are_accepted() -> None:
    assert not dead_names("node/peer/peer.py, peer/peer.py, peer.py, ../README.md, node/peer/, node.peer.peer.Peer.run")
    assert not dead_names("https://example.org/node/gone.py, ~/.llm-node/runs/, tokens/s, model.safetensors")
