"""`llm-node init`."""

import json
import re
from collections import Counter
from pathlib import Path
from unittest.mock import Mock

import pytest
import torch

from llm_node.cli.reports.descriptions import host_lines
from model.data.batches import Windows
from model.data.shards import ShardIndex, decode_tokens
from model.data.tokenizer import Tokenizer
from model.formats.weights import encode_weights
from node.storage.home import Home
from protocol.blobs.store import BlobStore
from protocol.identity import BlobId
from protocol.run.control import Control
from protocol.run.kinds import manifest_from_canonical
from protocol.run.manifest import Manifest
from protocol.run.manifest_file import manifest_from_toml
from protocol.run.sizes import exchange_plan
from tests.llm_node.cli.runner import done, refused
from tests.node.runs import TINY, write_conversations, write_corpus


def settings() -> list[str]:
    return [f"--set={key}={json.dumps(value)}" for key, value in TINY.items()]


def test_init_writes_a_manifest_and_replaces_it_only_with_force(home: Path, tmp_path: Path) -> None:
    corpus, target = write_corpus(tmp_path / "corpus"), tmp_path / "run.toml"
    common = [target, f"--home={home}", f"--data={corpus}", "--model=1m", "--heldout-tokens=512", *settings()]
    shown = done("init", *common, "--name=first")
    manifest = manifest_from_toml(target.read_text())
    assert manifest.name == "first"
    assert manifest.sync.planned_round_s == TINY["sync.planned_round_s"]
    assert manifest.organiser == done("identity", "show", f"--home={home}").strip()
    assert f"llm-node bootstrap {target}" in shown
    assert f"from {len(list(corpus.iterdir()))} files; repaired 0, skipped 0" in shown
    assert "Optimizer adamw, learning rate 0.01 (change with --set inner.optimizer=… --set inner.lr=…)" in shown
    before = target.read_bytes()
    assert "--force" in refused("init", *common, "--name=second")
    assert target.read_bytes() == before
    done("init", *common, "--name=second", "--force")
    assert manifest_from_toml(target.read_text()).name == "second"


@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["--set=inner.lr"], "section.field=value"),
        (["--set=lr=0.5"], "section.field=value"),
        (["--set=inner.lr=1.5"], "inner.lr"),
        (["--set=sync.wings=2"], "wings"),
        (["--set=data.heldout_tokens=600"], "choose a field of model"),
        (["--name=Not a name"], "name"),
    ],
)
def test_init_refuses_wrong_settings(home: Path, tmp_path: Path, arguments: list[str], reason: str) -> None:
    corpus = write_corpus(tmp_path / "corpus")
    target = tmp_path / "run.toml"
    line = refused("init", target, f"--home={home}", f"--data={corpus}", "--model=1m", *settings(), *arguments)
    assert reason in line
    assert not target.exists()


def test_init_refuses_a_target_in_a_missing_folder(home: Path, tmp_path: Path) -> None:
    corpus, target = write_corpus(tmp_path / "corpus"), tmp_path / "no" / "run.toml"
    line = refused(
        "init", target, f"--home={home}", f"--data={corpus}", "--model=1m", "--heldout-tokens=512", *settings()
    )
    assert "cannot write" in line


def init(tmp_path: Path, *arguments: str) -> tuple[Manifest, str]:
    """The manifest that `init` writes, and what it prints."""
    target = tmp_path / "run.toml"
    shown = done(
        "init", target, f"--home={tmp_path / 'home'}", "--model=1m", "--heldout-tokens=512", *settings(), *arguments
    )
    return manifest_from_toml(target.read_text()), shown


def write_pairs(path: Path, pairs: list[tuple[str, str]]) -> Path:
    path.write_text("\n".join(json.dumps({"prompt": question, "completion": answer}) for question, answer in pairs))
    return path


@pytest.mark.slow
def test_init_reports_lost_lines_and_duplicates_and_marks_the_trained_part_of_a_sample(tmp_path: Path) -> None:
    path = write_conversations(tmp_path / "train.jsonl")
    lines = path.read_text().splitlines()
    path.write_text(
        "\n".join([*lines[:6], "{broken", *lines[6:], '{"messages": [{"role": "user", "content": "?"}]}', lines[0]])
    )
    manifest, shown = init(tmp_path, f"--data={path}", "--set=inner.sequence_tokens=64")
    assert "Read 301 records" in shown
    assert "repaired 0, skipped 2" in shown
    assert "skipped 1 record (train.jsonl line 7)" in shown
    assert "skipped 1 record (train.jsonl line 302): no answer of the assistant" in shown
    assert re.search(r"tokens, of which \d\d? % are trained; duplicates dropped: 0\n.* remove the copies: 1\n", shown)
    assert "  | Wrong.<|endoftext|>\n" in shown
    assert "  | [[Fine.<|endoftext|>]]\n" in shown
    assert "longer than" not in shown
    assert "### " in manifest.tokenizer.chat_template


@pytest.mark.slow
def test_init_says_when_conversations_do_not_fit_into_a_sequence(tmp_path: Path) -> None:
    _, shown = init(
        tmp_path, f"--data={write_conversations(tmp_path / 'train.jsonl')}", "--set=inner.sequence_tokens=22"
    )
    assert re.search(
        r"skipped 150 records .* longer than a sequence of 22 tokens; .* --set inner.sequence_tokens", shown
    )


@pytest.mark.slow
def test_weights_hold_in_the_tokens_of_the_shards(tmp_path: Path) -> None:
    for name, word, num in (("small", "aa", 40), ("large", "zz", 200)):
        (tmp_path / name).mkdir()
        for number in range(num):
            (tmp_path / name / f"{number}.txt").write_text(f"{word} " * (50 + number % 7) + str(number))
    options = f"--data={tmp_path}/small:0.3", f"--data={tmp_path}/large:0.7", "--set=model.vocab_size=261"
    manifest, shown = init(tmp_path, *options)
    store = BlobStore(Home.at(tmp_path / "home").prepared)
    shards = ShardIndex.unpack(store.read(BlobId(str(manifest.data.index)))).entries
    tokens = decode_tokens(b"".join(store.read(BlobId(blob)) for blob, _ in shards), 261)
    words = Counter(Tokenizer(store.read(manifest.tokenizer_blob)).decode(tokens.tolist()).split())
    assert words["aa"] / (words["aa"] + words["zz"]) == pytest.approx(0.3, abs=0.01)
    assert [(source.name, source.heldout_tokens) for source in manifest.data.sources] == [
        ("small", 154),
        ("large", 358),
    ]
    assert re.search(r"30 % of the run's tokens; for this weight, its text is used 2\.\d\d times", shown)
    assert not manifest.tokenizer.chat_template


@pytest.mark.slow
@pytest.mark.parametrize("num", [1, 8])
def test_a_small_source_of_long_questions_is_held_out_in_whole_conversations(tmp_path: Path, num: int) -> None:
    pairs = write_pairs(tmp_path / "few.jsonl", [(f"{number} " + "q? " * 60, "Yes") for number in range(num)])
    longer = "--set=model.max_sequence_tokens=256", "--set=inner.sequence_tokens=256"
    manifest, shown = init(tmp_path, f"--data={write_corpus(tmp_path / 'corpus')}", f"--data={pairs}", *longer)
    source = manifest.data.sources[1]
    length = int(re.findall(r"([\d,]+) tokens, of which", shown)[1].replace(",", "")) // num
    assert (source.train_tokens, source.heldout_tokens) == ((length, 0) if num == 1 else (4 * length, 2 * length))
    assert ("No held-out loss of its own" in shown) == (num == 1)


@pytest.mark.slow
def test_every_shard_has_something_to_train(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bootstrap.creation.run_data.SHARD_TOKENS", 4000)
    pairs = write_pairs(tmp_path / "long.jsonl", [("q? " * 20_000, "Yes"), ("q?", "Yes")])
    data = f"--data={write_conversations(tmp_path / 'train.jsonl')}", f"--data={pairs}"
    manifest, _ = init(tmp_path, *data, "--set=inner.sequence_tokens=64")
    store = BlobStore(Home.at(tmp_path / "home").prepared)
    for blob, _ in ShardIndex.unpack(store.read(BlobId(str(manifest.data.index)))).entries:
        assert Windows(decode_tokens(store.read(BlobId(blob)), 300), seed=0, sequence_tokens=64).num_sequences


def test_init_says_that_max_chars_has_left_out_text(tmp_path: Path) -> None:
    _, shown = init(tmp_path, f"--data={write_corpus(tmp_path / 'corpus')}", "--max-chars=5000")
    assert "reading stopped after 5,000 characters (--max-chars)" in shown


@pytest.mark.slow
def test_init_says_how_much_text_is_missing_and_its_remedy_works(tmp_path: Path) -> None:
    data = f"--data={write_conversations(tmp_path / 'train.jsonl', num=100)}"
    longer = "--set=inner.sequence_tokens=64"
    line = refused(
        "init",
        tmp_path / "run.toml",
        f"--home={tmp_path / 'home'}",
        "--model=1m",
        data,
        *settings(),
        longer,
        "--heldout-tokens=8192",
    )
    found = re.search(r"but 16,384 are needed .*; add about [\d.]+ kB of text, or use (--heldout-tokens \d+) \|", line)
    assert found is not None, line
    manifest, _ = init(tmp_path, data, longer, *found[1].split())
    assert manifest.data.train_tokens > 0


@pytest.mark.slow_after(1)
@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        (["--data=questions.jsonl"], "no token of questions.jsonl would be trained"),
        (["--data=corpus", "--data=corpus"], "also in an earlier --data"),
        (["--data=one.jsonl", "--where=rating>=4"], "no column 'rating'"),
        (["--data=corpus", "--data=local"], "cannot be mixed"),
        (["--data=corpus:1", "--data=stdlib"], "has no weight"),
        (["--data=hello.txt:0.99", "--data=corpus:0.01"], "only 0 tokens of corpus would be trained"),
        (["--data=one.jsonl"], "longer than a sequence of 16 tokens"),
    ],
)
def test_init_refuses_data_that_would_not_be_trained_as_asked(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, arguments: list[str], reason: str
) -> None:
    monkeypatch.chdir(tmp_path)
    texts = [path.read_text() for path in write_corpus(tmp_path / "corpus").iterdir()]
    questions = [json.dumps({"messages": [{"role": "user", "content": text}]}) for text in texts]
    Path("questions.jsonl").write_text("\n".join(questions))
    Path("hello.txt").write_text("hello")
    write_pairs(Path("one.jsonl"), [("Hi", "".join(texts))])
    assert reason in refused("init", "--home=home", "--model=1m", *settings(), *arguments)
    assert not Path("run.toml").exists()


@pytest.fixture
def custom_init(tmp_path: Path) -> tuple[object, ...]:
    """The arguments of an `init` that needs no time for data."""
    (weights := tmp_path / "weights.safetensors").write_bytes(encode_weights({"vector": torch.ones(8)}))
    return "init", tmp_path / "run.toml", f"--weights={weights}", f"--home={tmp_path / 'home'}"


def test_the_organiser_sees_the_choices_for_a_short_run(custom_init: tuple[object, ...], tmp_path: Path) -> None:
    line = "Outer optimizer: diloco (lr 1, momentum 0.4, for short runs and pipelines); codec: 4bit"
    assert line in done(*custom_init, "--outer-optimizer=diloco", "--set=sync.total_tokens=1000")
    manifest = manifest_from_toml((tmp_path / "run.toml").read_text())
    assert f"{line}; rounds of 5 s at first, never below 1.5 s" in host_lines(manifest, Control.initial(manifest))


def test_the_outer_optimizer_and_its_hyperparameters_can_be_chosen(
    custom_init: tuple[object, ...], tmp_path: Path
) -> None:
    shown = done(*custom_init, "--outer-optimizer=noloco", "--set=sync.outer.lr=1", "--set=sync.codec=fp32")
    assert "peers average in pairs" in shown
    assert "Outer optimizer: noloco (lr 1, momentum 0.5, pull 1); codec: fp32" in shown
    manifest = manifest_from_toml((tmp_path / "run.toml").read_text())
    assert "Outer optimizer: noloco" in " ".join(
        host_lines(manifest, Control.initial(manifest))
    )  # as `train` prints it
    assert (manifest.sync.outer, exchange_plan(manifest).num_partners, exchange_plan(manifest).payload_bytes) == (
        {"lr": 1.0},
        1,
        32,
    )
    assert (manifest.sync.starting_round_s, manifest.sync.pace_adapts) == (60.0, False)
    assert manifest_from_canonical(manifest.canonical()) == manifest


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("--outer-optimizer=adam", "choose from local-momentum, noloco, diloco"),
        ("--outer-optimizer=DiLoCo", "choose from local-momentum, noloco, diloco"),
        ("--set=sync.codec=bf16", "choose from 4bit, fp32"),
        ("--set=sync.outer.lr=0.5", "local-momentum has no hyperparameter lr; choose from momentum"),
        ("--set=sync.outer.momentum=1", "between 0 and 0.999"),
        ("--outer-optimizer=noloco --set=sync.outer.pull=0", "between 0.1 and 10"),
        ("--outer-optimizer=noloco --open", "cannot be open, because its outer optimizer noloco"),
        ("--outer-optimizer=diloco --open", "cannot be open, because its outer optimizer diloco"),
        ("--set=sync.codec=fp32 --open", "cannot be open, because its codec fp32"),
    ],
)
def test_an_unusable_method_is_refused(custom_init: tuple[object, ...], options: str, message: str) -> None:
    assert message in refused(*custom_init, *options.split())


def test_a_full_disk_is_reported_when_the_manifest_is_written(
    home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    weights = tmp_path / "weights.safetensors"
    weights.write_bytes(encode_weights({"weight": torch.ones(4, 4)}))
    monkeypatch.setattr("llm_node.cli.commands.organiser.write_atomically", Mock(side_effect=OSError(28, "No space")))
    assert "run.toml: No space;" in refused("init", tmp_path / "run.toml", f"--weights={weights}", f"--home={home}")
