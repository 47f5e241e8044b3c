"""Write the published figures. With --check, only fail if that would change a file."""

import argparse
import sys

from tests import ROOT
from tests.figures.fingerprint import measure_loss
from tests.figures.pages import differences, publish


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.figures", description=__doc__)
    parser.add_argument("--check", action="store_true")
    if not parser.parse_args().check:
        publish(ROOT, loss=measure_loss())
    elif problems := differences(ROOT, loss=measure_loss()):
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main()
