"""`llm-node identity`: the subcommands that manage this peer's key."""

from pathlib import Path
from typing import Annotated

import typer

from llm_node.cli.options import HomeOption
from llm_node.cli.output import say


def identity_show(home: HomeOption = None) -> None:
    """Print this peer's id. Creates a key if there is none yet."""
    from node.storage.home import Home
    from protocol.identity import Identity

    say(Identity.load_or_create(Home.for_reading(home, any_format=True).identity).peer_id)


def identity_backup(
    target: Annotated[Path, typer.Argument(help="File to write; keep it secret.")], home: HomeOption = None
) -> None:
    """Copy this peer's key to a file."""
    from node.storage.home import Home
    from protocol.identity import backup

    backup(Home.for_reading(home, any_format=True).identity, target)
    say(f"Wrote {target}. Keep this file secret: anyone who has it can act as this peer.")


def identity_restore(
    source: Annotated[Path, typer.Argument(help="File made by `identity backup`.")], home: HomeOption = None
) -> None:
    """Restore this peer's key from a backup. An existing key is never replaced."""
    from node.storage.home import Home
    from protocol.identity import restore

    say(f"Restored the key. The id of this peer is {restore(source, Home.at(home, any_format=True).identity)}.")
