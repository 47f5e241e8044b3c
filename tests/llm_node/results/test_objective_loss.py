"""The commands that measure a run with DPO show its scores on pairs."""

import json
from pathlib import Path

import pytest

from tests.llm_node.cli.runner import done
from tests.llm_node.results.exports import started
from tests.model.training.pairs import DPO, chat_model, polite_pairs, write_pairs

pytestmark = pytest.mark.slow


def test_export_and_a_comparison_show_the_scores_of_evaluate(tmp_path: Path) -> None:
    base = chat_model(tmp_path / "base")
    data = [str(write_pairs(tmp_path / "pairs.jsonl", polite_pairs(60)))]
    started(tmp_path, model=str(base), noise=0.05, data=data, heldout_tokens=0, settings=DPO)
    home = f"--home={tmp_path / 'home'}"
    (alone,) = json.loads(done("evaluate", home, "--json"))["dpo"]
    assert f"accuracy on {alone['pairs']} held-out pairs" in done("export", tmp_path / "out", home, "--adapter")
    command = "evaluate", home, f"--compare={base}"
    assert json.loads(done(*command, "--json"))["dpo"] == [[alone], []]
    said = done(*command)
    assert "the chosen answers alone" in said
    assert f"DPO on {alone['pairs']} pairs (held-out): loss {alone['loss']:.3f}" in said
