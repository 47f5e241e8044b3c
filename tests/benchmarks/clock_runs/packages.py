"""A classification task of real text: from which package of Python's standard library is this sentence?

Each request is the first sentence of a docstring. Many fit several packages, so a small model does not get all of
them right, and more training still helps. The sentences depend on the version of Python.
"""

import ast
import csv
import random
import re
import sysconfig
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

PACKAGES = ("asyncio", "email", "importlib", "logging", "multiprocessing", "xml")
NUM_TRAINED = 150
NUM_UNSEEN = 33
"""NUM_TRAINED and NUM_UNSEEN are per package."""
MIN_WORDS = 4
MAX_WORDS = 25

Example = tuple[str, str]
"""A request and its category."""


def examples() -> tuple[list[Example], list[Example]]:
    """The examples for training, and unseen ones. Both lists have all packages equally often."""
    found = {package: {text.lower(): text for text in _sentences(package)} for package in PACKAGES}
    counts = Counter(key for sentences in found.values() for key in sentences)
    generator = random.Random(0)
    trained: list[Example] = []
    unseen: list[Example] = []
    for package, sentences in found.items():
        own = [(sentence, package) for key, sentence in sentences.items() if counts[key] == 1]
        generator.shuffle(own)
        unseen += own[:NUM_UNSEEN]
        trained += own[NUM_UNSEEN:][:NUM_TRAINED]
    generator.shuffle(trained)
    generator.shuffle(unseen)
    return trained, unseen


def write_table(path: Path, rows: Iterable[Example]) -> Path:
    """Write a CSV file with the columns `request` and `category`."""
    with path.open("w", newline="") as file:
        csv.writer(file, lineterminator="\n").writerows([("request", "category"), *rows])
    return path


def _sentences(package: str) -> Iterator[str]:
    folder = Path(sysconfig.get_path("stdlib"), package)
    for path in sorted(folder.rglob("*.py")):
        if "test" in path.relative_to(folder).parts:  # not every installation has the tests
            continue
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Module | ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
                words = re.split(r"(?<=\.)\s|\n\n", ast.get_docstring(node) or "")[0].split()
                if MIN_WORDS <= len(words) <= MAX_WORDS:
                    yield " ".join(words)
