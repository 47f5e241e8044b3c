"""What `llm-node bootstrap` shows in the terminal."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rich.console import Console
from rich.live import Live
from rich.text import Text

from node.events.event import NodeEvent
from node.events.network import LeftAlone, NoLongerAlone, RunPublished, SwarmChanged, WebPageStarted

if TYPE_CHECKING:
    pass
from llm_node.cli.pasting import join_command, pasteable
from llm_node.cli.printing import print_message


class BootstrapView:
    """Output of a bootstrap node: the command for joining, the status page, warnings, and the state of the swarm.

    A context manager. In a terminal, the state of the swarm is one line that is redrawn in place.
    """

    def __init__(self, console: Console) -> None:
        self._console = console
        self._live = Live(console=console, auto_refresh=False) if console.is_terminal else None

    def __enter__(self) -> BootstrapView:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_exc: object) -> None:
        if self._live is not None:
            self._live.stop()

    def __call__(self, event: NodeEvent) -> None:
        message = event.describe()
        match event:
            case RunPublished():
                self._say(f"Run {event.name} ({event.run[:12]}) is published. Trusted volunteers join it with:")
                self._say(f"  {join_command(event.link, is_custom=event.is_custom)}")
                if event.is_open:
                    self._say("Anyone can join with fewer rights, and watch with `llm-node status --peer ADDRESS`, at:")
                else:
                    self._say(
                        "Keep this invitation link private. `llm-node invite --public` makes one that you can post."
                    )
                    self._say("Anyone can watch with `llm-node status --peer ADDRESS`, at:")
                for address in event.addresses:
                    self._say(f"  {address}")
                self._say("Ctrl-C stops this node. The peers continue to train without it.")
            case SwarmChanged() if message is not None and self._live is not None:
                self._live.update(Text(message.text, no_wrap=True, overflow="ellipsis"), refresh=True)
            case WebPageStarted():
                self._say(event.sentence())
            case LeftAlone() | NoLongerAlone():
                pass  # normal for a bootstrap node
            case _ if message is not None:
                print_message(self._console, message)

    def _say(self, line: str) -> None:
        self._console.print(pasteable(line), markup=False, highlight=False, soft_wrap=True)
