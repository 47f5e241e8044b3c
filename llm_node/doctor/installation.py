"""Checks of the installation. This module can be imported even if torch is broken."""

import importlib
import platform
import sys
from importlib.util import find_spec
from pathlib import Path

import kernels
from llm_node.doctor.finding import Finding
from protocol.helpers.install_hints import repair_remedy
from protocol.helpers.safe_text import escaped

_PACKAGES = {
    "numpy": "numpy",
    "torch": "torch",
    "tokenizers": "tokenizers",
    "safetensors": "safetensors",
    "hivemind": "protocol.libp2p.hivemind",
}
"""The packages with native code that every peer needs, and the module that loads each."""
_EXTRAS = {
    "data": ("datasets", "pyarrow"),
    "documents": ("pypdfium2", "mammoth", "inscriptis", "openpyxl", "xlfmt"),
    "tasks": ("lm_eval", "accelerate"),
    "privacy": ("opacus",),
    "tensorboard": ("tensorboardX",),
    "wandb": ("wandb",),
    "plots": ("matplotlib",),
}
_ROOT = Path(kernels.__file__).parents[1]
_KERNELS = {"lattice_ops": _ROOT / "kernels", "simulate": _ROOT / "node" / "pipeline" / "planning"}
if platform.machine() == "x86_64" and sys.platform == "linux":
    _KERNELS["int8"] = _ROOT / "kernels"


def check_packages() -> Finding:
    """Load the packages without which nothing works."""
    for name, module in _PACKAGES.items():
        try:
            importlib.import_module(module)
        except Exception as error:  # a broken package can raise anything
            return Finding("packages", "failure", escaped(f"{name} cannot be loaded ({error})"), repair_remedy())
    from protocol.version import VERSION

    versions = f"Python {platform.python_version()}, torch {sys.modules['torch'].__version__}"
    return Finding("packages", "ok", f"llm-node {VERSION}, {versions}")


def check_kernels() -> Finding:
    """Load the C libraries."""
    from kernels.native import library_named

    try:
        missing = [name for name, folder in _KERNELS.items() if library_named(name, folder) is None]
    except OSError as error:
        return Finding("kernels", "failure", escaped(f"a native kernel cannot be loaded ({error})"), repair_remedy())
    if missing:
        effects = dict.fromkeys(
            "pipeline plans may be worse" if name == "simulate" else "training is slower" for name in missing
        )
        text = f"not compiled: {', '.join(missing)}; {', and '.join(effects)}"
        return Finding("kernels", "warning", text, f"install a C compiler, then {repair_remedy()}")
    return Finding("kernels", "ok", "the native kernels load")


def check_extras() -> Finding:
    """List the optional packages. A peer can train without them."""
    missing = [extra for extra, modules in _EXTRAS.items() if not all(map(find_spec, modules))]
    if missing:
        return Finding("extras", "ok", f"optional, and not installed: {', '.join(missing)}")
    return Finding("extras", "ok", ", ".join(_EXTRAS))
