"""The bootstrap node of a script that hosts its run. llm_node/api/host.py reads its output."""

import os
import signal
import threading
import time
from collections.abc import Sequence

from rich.console import Console

from llm_node.cli.hosting import local_addresses
from llm_node.cli.printing import print_for_script
from node.events.event import NodeEvent
from node.events.network import LeftAlone, NoLongerAlone, RunPublished, SwarmChanged, WebPageStarted

_POLL_S = 1.0


def print_for_host(console: Console, listen: Sequence[str], event: NodeEvent) -> None:
    """Like `print_for_script`, but with the lines `page URL` and `published LINK ADDRESS…`."""
    match event:
        case RunPublished():
            node = event.addresses[0].rpartition("/")[2]
            console.file.write(" ".join(["published", event.link, *local_addresses(listen, node)]) + "\n")
        case WebPageStarted():
            console.file.write(f"page {event.url}\n")
        case LeftAlone() | NoLongerAlone() | SwarmChanged():
            pass  # the script's peer reports these
        case _:
            print_for_script(console, event)
    console.file.flush()


def end_with_script(script: int) -> None:
    """Stop this node if its parent, which has this process id, is killed."""

    def wait() -> None:
        while os.getppid() == script:
            time.sleep(_POLL_S)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=wait, daemon=True).start()
