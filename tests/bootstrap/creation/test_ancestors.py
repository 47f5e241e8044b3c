"""A run that continues an export holds out nothing that its ancestors have trained."""

import json
import random
import re
import shutil
from pathlib import Path
from typing import Any

import pytest

from bootstrap.amendments.amending import AmendOptions
from bootstrap.controls import Controls
from bootstrap.creation.run_length import RunLength
from bootstrap.data.more_data import prepare_more
from llm_node.results.evaluation import heldout_questions
from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import TrainedModel, load_trained
from model.data.overlap import without_mask
from model.data.reading.folders import EXPORT_RECORD
from model.data.reading.options import ReadOptions
from model.data.shards import between_boundaries, decode_tokens
from node.data.shard_supply import listed_shards
from node.storage.home import Home, blobs_of
from protocol.errors import UserError
from protocol.identity import BlobId
from tests.bootstrap.creation.prepared import SHAPE, write_records
from tests.llm_node.cli.runner import done
from tests.llm_node.results.exports import started
from tests.protocol.samples import ORGANISER

pytestmark = pytest.mark.slow

DOUBT = "Held-out scores may be too good"


@pytest.fixture(scope="module")
def base(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A model that is not known as one of our exports."""
    folder = tmp_path_factory.mktemp("base")
    export_model(started(folder, model="1m", settings=SHAPE), folder / "base", ExportOptions())
    for name in ("README.md", EXPORT_RECORD):
        (folder / "base" / name).unlink()
    config = json.loads((folder / "base" / "config.json").read_text())
    (folder / "base" / "config.json").write_text(json.dumps({k: v for k, v in config.items() if "llm_node" not in k}))
    return folder / "base"


def rows(first: int, last: int, *, system: str = "") -> list[dict[str, Any]]:
    opening = [{"role": "system", "content": system}] * bool(system)
    return [
        {
            "messages": [
                *opening,
                {"role": "user", "content": f"Item {number}?"},
                {"role": "assistant", "content": random.Random(number).choice("abc")},
            ]
        }
        for number in range(first, last)
    ]


def run_on(folder: Path, model: Path, records: list[dict[str, Any]], *, epochs: int = 1, **more: Any) -> TrainedModel:
    data = [str(write_records(folder / "rows.jsonl", records))]
    options = {"heldout_tokens": 0, "length": RunLength(epochs=epochs), "settings": {"inner.sequence_tokens": 96}}
    return started(folder, model=str(model), rank=2, data=data, noise=0.01, **options | more)


def exported(trained: TrainedModel, folder: Path, *, adapter: bool = False) -> Path:
    export_model(trained, folder, ExportOptions(adapter=adapter))
    return folder


def held_out(trained: TrainedModel) -> set[str]:
    assert trained.run_folder
    return {asked.messages[-1]["content"] for asked in heldout_questions(trained, blobs_of(trained.run_folder))}


def shards_of(trained: TrainedModel) -> set[str]:
    assert trained.run_folder
    return listed_shards(blobs_of(trained.run_folder), BlobId(str(trained.manifest.data.index)))


def text_of(trained: TrainedModel, *blobs: str) -> str:
    """By default, all its training data."""
    assert trained.run_folder
    store = blobs_of(trained.run_folder)
    data = b"".join(store.read(BlobId(blob)) for blob in blobs or shards_of(trained))
    parts = between_boundaries(decode_tokens(data, trained.manifest.model.vocab_size))
    return "".join(trained.tokenizer.decode(without_mask(part).tolist(), with_special=True) for part in parts)


def leaked(child: TrainedModel, *ancestors: TrainedModel) -> set[str]:
    assert held_out(child)
    trained = "".join(map(text_of, ancestors))
    return {question for question in held_out(child) if question in trained}


def test_a_longer_run_on_the_same_rows_holds_out_the_same_ones_in_any_home(base: Path, tmp_path: Path) -> None:
    parent = run_on(tmp_path, base, rows(0, 400))
    assert held_out(run_on(tmp_path / "anew", base, rows(0, 400), epochs=6)) > held_out(parent)
    for folder, adapter in ((tmp_path, False), (tmp_path / "elsewhere", True)):
        model = exported(parent, tmp_path / f"model-{adapter}", adapter=adapter)
        child = run_on(folder, model, rows(0, 400), epochs=6)
        assert (held_out(child), child.lineage.doubt) == (held_out(parent), "")


def test_no_ancestor_has_trained_a_held_out_row_even_with_another_system_prompt(base: Path, tmp_path: Path) -> None:
    first = run_on(tmp_path, base, rows(0, 200, system="Be brief."), memorize=True)
    second = run_on(tmp_path, exported(first, tmp_path / "merged"), rows(200, 400))
    third = run_on(tmp_path, exported(second, tmp_path / "adapters", adapter=True), rows(0, 500, system="Sort it."))
    assert (leaked(third, first, second), third.lineage.doubt) == (set(), "")
    assert len(held_out(third)) < 20, "most of the 100 new rows are trained"


def test_a_trained_question_with_a_reworded_answer_is_not_held_out(base: Path, tmp_path: Path) -> None:
    parent = run_on(tmp_path, base, rows(0, 200))
    reworded = rows(0, 200)
    for row in reworded:
        row["messages"][-1]["content"] = row["messages"][-1]["content"].upper()
    child = run_on(tmp_path, exported(parent, tmp_path / "model"), reworded)
    assert (held_out(child), child.lineage.doubt) == (held_out(parent), "")


def test_memorized_rows_give_no_held_out_score(base: Path, tmp_path: Path) -> None:
    adapters = exported(run_on(tmp_path, base, rows(0, 150), memorize=True), tmp_path / "adapters", adapter=True)
    assert run_on(tmp_path, adapters, rows(0, 150)).manifest.evaluation_set == "training-set"
    assert held_out(run_on(tmp_path, adapters, rows(0, 151))) == {"Item 150?"}
    test = write_records(tmp_path / "test.jsonl", rows(145, 155))
    assert held_out(run_on(tmp_path, adapters, rows(0, 100), heldout=str(test))) == {
        f"Item {number}?" for number in range(150, 155)
    }
    write_records(test, rows(140, 150))
    with pytest.raises(UserError, match=r"already trained on the examples .*--heldout.*--memorize"):
        run_on(tmp_path, adapters, rows(0, 100), heldout=str(test))


def test_data_that_an_ancestor_got_during_its_run_is_not_held_out(base: Path, tmp_path: Path) -> None:
    parent = run_on(tmp_path, base, rows(0, 100))
    controls = Controls(Home.at(tmp_path / "home"), parent.manifest, ORGANISER)
    added = write_records(tmp_path / "more.jsonl", rows(100, 400))
    more, _ = prepare_more(controls, [str(added)], private=tmp_path, reading=ReadOptions())
    controls.amend(AmendOptions(data=more), is_node_running=False)
    child = run_on(tmp_path, exported(parent, tmp_path / "model"), rows(0, 400))
    assert held_out(child) <= held_out(parent)
    assert (leaked(child, parent), child.lineage.doubt) == (set(), "")


@pytest.mark.parametrize("words_per_text", [6, 40, 1500])
def test_no_trained_text_is_held_out(base: Path, tmp_path: Path, words_per_text: int) -> None:
    numbers = iter(random.Random(0).sample(range(10_000, 100_000), 6000))
    licence = "This text may be copied by anybody who keeps this sentence at its very beginning. "
    texts = [
        {"text": licence * (words_per_text == 40) + " ".join(f"w{next(numbers)}" for _ in range(words_per_text))}
        for _ in range(6000 // words_per_text)
    ]
    parent = run_on(tmp_path, base, texts)
    child = run_on(tmp_path, exported(parent, tmp_path / "model"), texts, heldout_tokens=3000)
    held = set(re.findall("w[0-9]{5}", text_of(child, child.manifest.data.heldout)))
    assert held
    assert child.lineage.doubt == ""
    assert held.isdisjoint(re.findall("w[0-9]{5}", text_of(parent)))


def test_what_cannot_be_known_is_said_beside_each_score(base: Path, tmp_path: Path) -> None:
    parent = run_on(tmp_path / "first", base, rows(0, 40), memorize=True)
    child = run_on(tmp_path, exported(parent, tmp_path / "adapters", adapter=True), rows(0, 40))
    assert parent.manifest.run_id[:12] in child.lineage.doubt
    at = f"--home={tmp_path / 'home'}"
    assert DOUBT in done("export", tmp_path / "model", at)
    assert DOUBT in (tmp_path / "model" / "README.md").read_text()
    assert DOUBT in done("evaluate", at)
    assert json.loads(done("evaluate", "--json", at))["heldout"]["may_be_trained"]
    assert run_on(tmp_path, tmp_path / "model", rows(0, 40)).lineage.doubt, "the same split inherits the doubt"


def test_an_export_and_a_run_without_the_new_records_are_understood(base: Path, tmp_path: Path) -> None:
    parent = run_on(tmp_path, base, rows(0, 100), memorize=True)
    model = exported(parent, tmp_path / "model")
    (model / "README.md").write_text("My model")
    child = run_on(tmp_path, model, rows(0, 200))
    assert (leaked(child, parent), child.lineage.doubt) == (set(), "")
    for note in (tmp_path / "home").rglob("*.lineage.json*"):
        note.unlink()
    lineage = load_trained(Home.at(tmp_path / "home"), None).lineage
    assert lineage.parents == [parent.manifest.run_id]
    assert lineage.doubt


def test_missing_data_and_another_template_are_doubts(base: Path, tmp_path: Path) -> None:
    parent = run_on(tmp_path, base, rows(0, 100), memorize=True)
    model = exported(parent, tmp_path / "model")
    edited = shutil.copytree(model, tmp_path / "edited")
    for file in [*edited.glob("*.json"), *edited.glob("*.jinja")]:
        file.write_bytes(file.read_bytes().replace(b"### ", b"## "))
    assert "another tokenizer or chat template" in run_on(tmp_path, edited, rows(0, 100)).lineage.doubt
    assert parent.run_folder
    store = blobs_of(parent.run_folder)
    store.remove(BlobId(min(shards_of(parent))))
    assert "was not complete" in run_on(tmp_path, model, rows(0, 101)).lineage.doubt
