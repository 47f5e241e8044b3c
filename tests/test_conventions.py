"""Rules of docs/contributors/testing.md and docs/contributors/rules.md that a pattern can check."""

import re

import pytest

from tests import ROOT
from tests.installing import PACKAGES

RULES = {
    "Move the helper out of the test module or conftest.py": re.compile(
        r"(?:from|import) (?:tests|\.)[\w.]*(?: import (?:\([^)]*|.*))?\b(?:test_\w+|conftest)\b"
    ),
    "Compare functions instead of their names": re.compile(
        r"""__(?:qual)?name__(?:["'][,)]|(?<=\w\.__name__)(?: [=!]=| (?:not )?in))"""
    ),
}


def test_all_tests_and_benchmarks_follow_the_rules() -> None:
    found = [
        f"{path.relative_to(ROOT)}: {match}: {remedy}"
        for path in (ROOT / "tests").rglob("*.py")
        if not path.samefile(__file__)
        for remedy, pattern in RULES.items()
        for match in pattern.findall(path.read_text())
    ]
    assert not found, "\n".join(found)


@pytest.mark.parametrize(
    "code",
    [
        "from tests.node.test_events import helper",
        "from tests.node import runs, test_events",
        "from .test_events import helper",
        "import tests.net.conftest",
        'getattr(function, "__name__", "")',
        'function.__name__ not in ("add", "apply")',
    ],
)
def test_each_kind_of_violation_is_found(code: str) -> None:
    assert any(pattern.search(code) for pattern in RULES.values())


def test_no_docstring_begins_with_a_word_that_points_to_the_line_above() -> None:
    """An editor's tooltip shows a docstring alone, so it must name its subject."""
    opening = re.compile(r'^ *"""(?:Those|That|Of|The same)\b.*', re.MULTILINE)
    files = [path for name in (*PACKAGES, "llm_node", "tests") for path in (ROOT / name).rglob("*.py")]
    assert not [f"{path.relative_to(ROOT)}: {line}" for path in files for line in opening.findall(path.read_text())]


@pytest.mark.parametrize(
    ("owner", "pattern"),
    [
        (
            "protocol/run/rollbacks.py",
            r"""num_rollbacks["'\])]* (?:[=!<>]=|[<>]|in) | (?:[=!<>]=|[<>]) \S*num_rollbacks""",
        ),
        (
            "protocol/run/run_facts.py",
            r"facts\.(?:trained|ledger)(?:\.\w+)? [+|]?= "
            r"|facts\.(?:trained|ledger)\.(?:replace|merge|mark|make_room_for|keep_shared_with|count_average|change_length)\(",
        ),
    ],
    ids=["rollbacks are compared", "the ledgers are changed"],
)
def test_only_one_file_does_this(owner: str, pattern: str) -> None:
    paths = [path for package in PACKAGES for path in (ROOT / package).rglob("*.py") if path != ROOT / owner]
    assert not [path for path in paths if re.search(pattern, path.read_text())]
