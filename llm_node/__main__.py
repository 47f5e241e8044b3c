"""Starts the command `llm-node`, which can also be run as `python -m llm_node`.

The program's packages have general names such as `model` and `kernels`. A wheel therefore keeps them in the folder
`_program` of this package, and only the program's own processes put that folder on their path. In a clone they lie beside
this package.
"""

import sys
from pathlib import Path


def main() -> None:
    """Run the command line."""
    package = Path(__file__).parent
    installed = package / "_program"
    sys.path.insert(0, str(installed if (installed / "node").is_dir() else package.parent))
    if str(package.parent) not in sys.path:  # this file was started by its path
        sys.path.append(str(package.parent))
    from llm_node.api.platforms import platform_problem

    if problem := platform_problem():
        sys.exit(f"llm-node: {problem}")
    from llm_node.cli.main import main as run

    run()


if __name__ == "__main__":
    if not sys.flags.safe_path:
        del sys.path[0]  # the current folder, whose modules must not replace those that we import
    main()
