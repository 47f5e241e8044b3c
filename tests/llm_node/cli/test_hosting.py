"""The ports that `llm-node train` chooses."""

import subprocess
import sys
from unittest.mock import Mock

import pytest

from llm_node.cli.hosting import free_node_port, free_page_address
from protocol.errors import UserError
from tests import ROOT


@pytest.mark.net
def test_two_commands_choose_different_ports_before_either_of_them_listens() -> None:
    own = {str(free_node_port()), free_page_address()}
    code = "from llm_node.cli.hosting import *; print(free_node_port(), free_page_address())"
    other = subprocess.check_output([sys.executable, "-c", code], cwd=ROOT, text=True).split()
    assert len({*own, *other}) == 4


def test_the_system_chooses_a_port_if_all_usual_ones_are_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("llm_node.cli.hosting.check_port_is_free", Mock(side_effect=UserError("taken")))
    assert free_node_port() == 0
