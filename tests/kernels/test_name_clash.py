"""Our package `kernels` beside Hugging Face's."""

import subprocess
import sys
from pathlib import Path

THEIR_FILES = {
    "kernels/__init__.py": "from importlib.metadata import version\n__version__ = version('kernels')\nfrom kernels.load import *",
    "kernels/load.py": "from kernels import __version__\ndef get_kernel(name, version): return __version__, version",
    "kernels-0.19.dist-info/METADATA": "Name: kernels\nVersion: 0.19\n",
}
SCRIPT = """
import importlib.metadata, sys, kernels, pytest
sys.path.insert(1, sys.argv[1])
assert kernels.get_kernel("kernels-community/bitsandbytes-mps", version=1) == ("0.19", 1)
with pytest.raises(ImportError):
    kernels.get_kernel("stranger/code", version=1)
assert importlib.metadata.version("kernels") == "0"
import kernels.native
"""


def test_bitsandbytes_gets_its_metal_kernels_and_no_other_code_is_downloaded(tmp_path: Path) -> None:
    for name, text in THEIR_FILES.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    subprocess.run([sys.executable, "-c", SCRIPT, tmp_path], cwd=Path(__file__).parents[2], check=True)
