"""What the fork server of process.py imports once for all its forks."""

import gc
import importlib

gc.disable()
for name in (
    "pytest",
    "hypothesis",
    "torch._dynamo",
    "llm_node.cli.app",
    "llm_node.cli.running.terminal",
    "bootstrap.serve",
    "node.join",
):
    importlib.import_module(name)
gc.freeze()  # otherwise the garbage collector of each fork scans these objects, which also copies their memory
gc.enable()
