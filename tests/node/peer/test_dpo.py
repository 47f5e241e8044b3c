"""Two peers train pairs with DPO, and everything that reports on the run uses that loss."""

import math
from pathlib import Path

import pytest

from llm_node.cli.reports.descriptions import summary_lines
from llm_node.results.export_check import export_and_check
from llm_node.results.export_options import ExportOptions
from llm_node.results.objective_loss import pair_scores
from llm_node.results.trained_model import load_trained
from model.data.reading.options import DEFAULT_READING
from model.data.reading.sources import Source
from tests.bootstrap.stories import kept, story, swarm_of
from tests.model.training.pairs import chat_model, dpo_run, polite_pairs, write_pairs
from tests.node.peer.outcomes import assert_one_model
from tests.protocol.samples import virtual

pytestmark = pytest.mark.slow


@virtual
async def test_peers_the_page_the_export_and_evaluate_agree_on_the_loss_of_the_pairs(tmp_path: Path) -> None:
    swarm = swarm_of(dpo_run(tmp_path, chat_model(tmp_path / "model")), tmp_path, total_rounds=4)
    async with swarm.organiser() as home, story() as tasks:
        swarm.start(tasks, "a", "b")
    assert_one_model(swarm, "a", "b")
    summary = swarm.summaries["a"]
    loss = summary.heldout_loss_end
    assert summary.exchanges_ok
    assert summary.initial_loss == pytest.approx(math.log(2))
    assert loss is not None
    assert loss < 0.6
    assert "nats per pair" in summary_lines(summary)[1]
    assert kept(swarm)[-1].approved.loss == pytest.approx(loss, abs=1e-4)
    status = swarm.peers["a"].status_node.status()
    assert status.run.has_dpo
    assert status.swarm.heldout_accuracy == 1.0

    trained = load_trained(home, None)
    _, check = export_and_check(trained, tmp_path / "export", ExportOptions(), say=print)
    assert check is not None
    assert check.loss == pytest.approx(loss, abs=1e-4)
    card = (tmp_path / "export" / "README.md").read_text()
    assert "with DPO and β = 0.1" in card
    assert "nats per pair" in card
    assert f"100 % accuracy on {trained.manifest.data.heldout_pairs} held-out pairs" in card

    flipped = [pair | {"chosen": pair["rejected"], "rejected": pair["chosen"]} for pair in polite_pairs(5)]
    files = {"flipped.jsonl": flipped, "chats.jsonl": [{"prompt": "Hi", "completion": "Yes"}]}
    sources = [Source(str(write_pairs(tmp_path / name, records))) for name, records in files.items()]
    scores = pair_scores(trained, sources, reading=DEFAULT_READING, max_tokens=1000)
    assert {data: score.accuracy for data, score in scores.items()} == {"held-out": 1.0, sources[0]: 0.0}
