"""Repeats the rows that the README quotes. `make ci-release` runs this, and then publishes the results.

python -m tests.benchmarks.release --novels FOLDER [NAME …]

Rows that were measured with this code are skipped, so an interrupted run goes on.
"""

import argparse
import subprocess
import sys

_LONE_RUNS = "ours_1", "ours_1_half", "ours_1_quarter", "ours_1_eighth"
README_ROWS = {
    "clock": (),
    "finetune": ("135m_bank", "friend"),
    "methods": (*_LONE_RUNS, "ours", "diloco", "noloco", "ours_2", "ours_4", "ours_less_traffic"),
    "scale": ("public_128",),
    "sync": (),
}
"""The rows of each benchmark; empty for all rows. The README's template sees no other results.

They include the baselines, and all other rows whose speed-ups are calculated from those."""
_READERS_OF_NOVELS = "clock", "methods"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--novels", required=True, help="the folder that `make build/novels` writes")
    parser.add_argument("names", nargs="*", metavar="NAME", help="by default, all of: " + " ".join(README_ROWS))
    arguments = parser.parse_args()
    if unknown := sorted(set(arguments.names) - README_ROWS.keys()):
        parser.error(f"the README does not quote {unknown[0]}; choose from: {' '.join(README_ROWS)}")
    failed = []
    for name in arguments.names or README_ROWS:
        rows = ["--rows", *README_ROWS[name]] if README_ROWS[name] else []
        data = [f"--data={arguments.novels}"] if name in _READERS_OF_NOVELS else []
        if subprocess.call([sys.executable, "-m", f"tests.benchmarks.{name}", "--resume", *data, *rows]):
            failed.append(name)
    if failed:
        sys.exit(f"These benchmarks have failed: {' '.join(failed)}")


if __name__ == "__main__":
    main()
