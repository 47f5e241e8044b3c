"""`llm-node upgrade`: says how to upgrade this installation.

The status page names this command, because it cannot know how llm-node was installed on another machine. The command changes
nothing itself, because a running node would then import files of two versions.
"""

from llm_node.cli.output import say
from protocol.helpers.install_hints import upgrade_remedy
from protocol.version import VERSION


def upgrade() -> None:
    """Show the command that upgrades this installation. Runs, checkpoints and invitation links are kept."""
    say(f"This is llm-node {VERSION}. To upgrade, stop your node and {upgrade_remedy()}")
    say("Then start the node as before. It continues its run.")
