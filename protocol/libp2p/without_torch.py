"""Lets a process use the transport without loading torch, which takes seconds.

`hivemind.utils` imports two classes that need torch. The parts of hivemind that we use never call them.
"""

import sys
from types import ModuleType

_CLASSES = {"hivemind.utils.mpfuture": "MPFuture", "hivemind.utils.tensor_descr": "TensorDescriptor"}


def keep_torch_out() -> None:
    """Replace the modules of these classes by empty ones. Call this before the transport is imported."""
    for module_name, class_name in _CLASSES.items():
        module = ModuleType(module_name)
        setattr(module, class_name, None)
        sys.modules.setdefault(module_name, module)
