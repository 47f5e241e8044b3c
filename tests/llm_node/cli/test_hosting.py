"""The ports that `llm-node train` chooses."""

import subprocess
import sys

import pytest

from llm_node.cli.hosting import free_node_port, free_page_address
from tests import ROOT


@pytest.mark.net
def test_two_commands_choose_different_ports_before_either_of_them_listens() -> None:
    own = {str(free_node_port()), free_page_address()}
    code = "from llm_node.cli.hosting import *; print(free_node_port(), free_page_address())"
    other = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True).split()
    assert len({*own, *other}) == 4
