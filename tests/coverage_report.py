"""The last step of `make coverage`: prints the branch coverage of each package.

coverage.py's own percentage mixes branches with statements, and it has no sums for packages.
"""

import json
import sys
from collections import Counter, defaultdict
from pathlib import Path
from typing import Any

_COUNTS = ("covered_branches", "num_branches", "covered_lines", "num_statements")


def package_table(files: dict[str, Any]) -> str:
    """`files` is that section of the output of `coverage json`."""
    sums: dict[str, Counter[str]] = defaultdict(Counter)
    for path, file in sorted(files.items()):
        sums[Path(path).parts[0]].update({name: file["summary"][name] for name in _COUNTS})
    sums["total"] = sum(sums.values(), Counter[str]())
    rows = [("package", "branches", "statements")]
    for package, counts in sums.items():
        branches = _percentage(counts["covered_branches"], counts["num_branches"])
        rows.append((package, branches, _percentage(counts["covered_lines"], counts["num_statements"])))
    return "".join("{:<12}{:<26}{}\n".format(*row) for row in rows)


def _percentage(num_covered: int, total: int) -> str:
    return f"{100 * num_covered / total:5.1f} % ({num_covered}/{total})"


if __name__ == "__main__":
    sys.stdout.write(package_table(json.loads(Path(sys.argv[1]).read_text())["files"]))
