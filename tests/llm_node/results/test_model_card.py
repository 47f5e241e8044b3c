"""The model card has the figures that the home knows, and no others."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import Mock

import pytest

from llm_node.results.assemble import swarm_has_diverged
from llm_node.results.export_options import ExportOptions
from llm_node.results.model_card import Loading, model_card
from llm_node.results.trained_model import load_trained
from model.data.system_prompt import with_default_prompt
from node.checkpoints.approved import KeptCheckpoint, write_approved
from node.learners.full_model_learner import FullModelLearner
from node.status.store import StatusStore
from node.storage.home import blobs_of
from node.storage.origin import RunOrigin, write_origin
from node.swarm.control_file import ControlFile
from protocol.run.control import Approved, Control
from protocol.run.records import SnapshotRef
from tests.llm_node.results.exports import started, with_template
from tests.model.architectures.wrapped.families import publish, trials_in_this_process
from tests.node.homes import left_home
from tests.node.learners.learners import snapshot_of
from tests.node.runs import Run
from tests.node.status.samples import judged, public
from tests.protocol.samples import identity, record


def test_a_volunteers_card_has_only_its_own_tokens(tmp_path: Path, run: Run, learner: FullModelLearner) -> None:
    learner.state.tokens = 12_345
    card = model_card(
        load_trained(left_home(tmp_path, run, learner), None),
        ExportOptions(),
        base="",
        precision="float32",
        loading=Loading(),
    )
    assert "trained on 12,345 tokens itself" in card
    assert f"{run[0].manifest.data.train_tokens:,} tokens of data" in card
    assert "nats" not in card
    assert "Peers" not in card


def test_the_organisers_card_marks_the_figures_of_peers_as_claims(
    tmp_path: Path, run: Run, learner: FullModelLearner
) -> None:
    home = left_home(tmp_path, run, learner, num_checkpoints=0)
    (folder,) = home.runs()
    approved = Approved(parts=[SnapshotRef(round=4, root=blobs_of(folder).put(snapshot_of(learner)))], loss=2.5)
    write_approved(
        folder, [KeptCheckpoint(approved=approved, approved_at_s=0.0, size_bytes=0, source="", is_from_trusted=True)]
    )
    with StatusStore(folder / "status.db") as history:
        claims = [(1000, 4, 2.0), (2000, 4, 3.0), (4000, 5, 0.1), (0, 4, 9.0)]
        records = [
            record(identity(number), tokens=tokens, round=round, heldout_round=round, heldout_loss=loss)
            for number, (tokens, round, loss) in enumerate(claims, 1)
        ]
        history.observe(records, now_s=0.0)
    card = model_card(load_trained(home, None), ExportOptions(), base="", precision="float32", loading=Loading())
    assert "Peers that claim to have trained: 3. Together they claim 7,000 tokens, up to round 5." in card
    assert "2.500" not in card, "neither the approved loss nor a claimed one is that of the export"


def test_the_card_tells_verified_peers_from_others_long_after_they_have_left(
    tmp_path: Path, run: Run, learner: FullModelLearner
) -> None:
    home = left_home(tmp_path, run, learner)
    (folder,) = home.runs()
    with StatusStore(folder / "status.db") as history:
        history.observe([record(identity(1), tokens=1), *(public(n, tokens=10**n) for n in (2, 3, 4))], now_s=0.0)
        history.note_verdicts(judged({2: "verified", 3: "harmful"}, expired_s=1e9).last_verdict)
        history.note_verdicts(judged({}).last_verdict)  # the reputations have forgotten them

    def card() -> str:
        return model_card(load_trained(home, None), ExportOptions(), base="", precision="float32", loading=Loading())

    assert "Trusted peers: 1, which claim 1 tokens" in card()
    assert "Verified peers: 1, which claim 100 tokens" in card()
    assert "Other peers: 2, which claim 11,000 tokens" in card()


def test_a_damaged_history_does_not_prevent_the_card(tmp_path: Path, run: Run, learner: FullModelLearner) -> None:
    home = left_home(tmp_path, run, learner)
    (folder,) = home.runs()
    (folder / "status.db").write_bytes(b"damaged" * 1000)
    assert not swarm_has_diverged(run[0].manifest, folder)
    assert "Peers" not in model_card(
        load_trained(home, None), ExportOptions(), base="", precision="float32", loading=Loading()
    )


@pytest.mark.parametrize(("base", "missing"), [("", " --model FOLDER"), ("owner/base", "")])
def test_the_command_to_repeat_a_run_asks_for_what_is_private(
    tmp_path: Path, run: Run, learner: FullModelLearner, monkeypatch: pytest.MonkeyPatch, base: str, missing: str
) -> None:
    trained = load_trained(left_home(tmp_path, run, learner), None)
    assert trained.run_folder
    write_origin(trained.run_folder, RunOrigin(command="train", config={"where": ["customer!=ACME"]}))
    monkeypatch.setattr(type(trained.manifest), "is_fine_tuning", True)
    monkeypatch.setattr("llm_node.results.training_settings.base_digest", lambda _: "ab" * 32)
    card = model_card(trained, ExportOptions(), base=base, precision="float32", loading=Loading())
    assert f"    llm-node train --config train.toml{missing} --where CONDITION\n" in card
    assert "ACME" not in card


def test_the_card_mentions_new_data_even_if_its_list_is_missing(
    tmp_path: Path, run: Run, learner: FullModelLearner, monkeypatch: pytest.MonkeyPatch
) -> None:
    trained = load_trained(left_home(tmp_path, run, learner), None)
    control = Control.initial(trained.manifest).model_copy(update={"data": Mock(plan="ab" * 32)})
    monkeypatch.setattr(ControlFile, "read", lambda _: control)
    card = model_card(trained, ExportOptions(), base="", precision="float32", loading=Loading())
    assert "The organiser changed the data during the run" in card


def test_the_organisers_texts_add_neither_terminal_commands_nor_markdown(
    tmp_path: Path, run: Run, learner: FullModelLearner
) -> None:
    from markdown_it import MarkdownIt

    name = "`\u2028\u202e![a](http://evil) <img src=//evil>"
    template = str(with_default_prompt("", f"ESC]0;\r```\r\r{name}\n\n# evil")).replace("ESC", "\x1b")
    trained = with_template(load_trained(left_home(tmp_path, run, learner), None), template)
    data = trained.manifest.data
    data = data.model_copy(update={"sources": [data.sources[0].model_copy(update={"name": name})]})
    trained = replace(trained, manifest=trained.manifest.model_copy(update={"data": data}))
    card = model_card(trained, ExportOptions(), base="", precision="float32", loading=Loading())
    assert card.replace("\n", "").isprintable()
    parts = [part for block in MarkdownIt().parse(card) for part in block.children or [block]]
    assert [part.type for part in parts if "evil" in f"{part.content}{part.attrs}"] == [
        "code_inline",
        "code_block",
    ]


def test_a_system_prompt_with_terminal_commands_does_not_become_the_default() -> None:
    assert with_default_prompt("", "\x1b[2J") is None


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "served", "refused"), [("qwen3_5", "float16", "--dtype float32"), ("gemma3", "float32", "try float16")]
)
def test_the_card_names_no_dtype_that_vllm_refuses(tmp_path: Path, family: str, served: str, refused: str) -> None:
    with trials_in_this_process():
        trained = started(tmp_path, model=str(publish(tmp_path / "base", family)))
    card = model_card(trained, ExportOptions(), base="", precision="float32", loading=Loading())
    assert f"`vllm serve . --dtype {served}`" in card
    assert refused not in card
