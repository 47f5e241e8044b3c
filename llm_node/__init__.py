"""Train any PyTorch model together with other machines, over the internet. docs/guides/library.md is the tutorial.

    with llm_node.Swarm(link or llm_node.Host(), model, optimizer, loss=held_out_loss) as swarm:
        for batch in loader:
            ...  # your training step
            swarm.step(samples=len(batch))

The network code runs in a process of its own. `import llm_node` loads none of it, so it works beside any other module.
Start reading at api/swarm.py. cli/ has the command line, and the other folders have its tools.
"""

import importlib
from typing import TYPE_CHECKING

from llm_node.api.errors import RunEnded, SwarmError
from llm_node.api.platforms import platform_problem

if TYPE_CHECKING:
    from llm_node.api.callback import SwarmCallback
    from llm_node.api.host import Host
    from llm_node.api.lightning_callback import LightningCallback
    from llm_node.api.runs import create_run
    from llm_node.api.swarm import Swarm

__all__ = ["Host", "LightningCallback", "RunEnded", "Swarm", "SwarmCallback", "SwarmError", "create_run"]
_MODULES = {
    "Host": "host",
    "LightningCallback": "lightning_callback",
    "Swarm": "swarm",
    "SwarmCallback": "callback",
    "create_run": "runs",
}

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """The command `llm-node` imports this package too, and must start without torch and transformers."""
        if name not in _MODULES:
            raise AttributeError(f"module 'llm_node' has no attribute {name!r}")
        if problem := platform_problem():
            raise SwarmError(problem)
        return getattr(importlib.import_module(f"llm_node.api.{_MODULES[name]}"), name)
