"""The options of `llm-node join` can be given as environment variables."""

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import typer

from llm_node.cli.app import app
from tests.llm_node.cli.runner import done
from tests.protocol.samples import identity


def test_environment_variables_configure_a_peer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = [f"/ip4/127.0.0.1/tcp/{port}/p2p/{identity(1).peer_id}" for port in (1, 2)]
    variables = {"PEER": " ".join(addresses), "HOME": tmp_path, "NAME": "a b", "COMPILE": 0, "DUTY": 40, "THREADS": 9}
    for name, value in variables.items():
        monkeypatch.setenv(f"LLM_NODE_{name}", str(value))
    calls: list[Any] = []
    monkeypatch.setattr("llm_node.cli.running.terminal.run_join", lambda *given, **_: calls.append(given))
    done("join", "--threads=3")
    ((home, config, options),) = calls
    assert (home.root, list(config.initial_peers)) == (tmp_path, addresses)
    assert (options.name, options.compiles, options.threads) == ("a b", False, 3)
    assert "duty = 40" in home.limits.read_text()


def test_each_variable_is_named_like_its_option() -> None:
    program: Any = typer.main.get_command(app)
    for parameter in program.commands["join"].params:
        assert parameter.opts[0] == "--" + parameter.name.replace("_", "-")


def test_a_further_rank_of_torchrun_follows_without_reading_the_options(monkeypatch: pytest.MonkeyPatch) -> None:
    place = Mock(rank=1)
    monkeypatch.setattr("llm_node.cli.commands.join.torchrun_place", lambda: place)
    monkeypatch.setattr("node.learners.cluster.rank.follow", follow := Mock())
    done("join", "--threads=nonsense")
    follow.assert_called_once_with(place)
