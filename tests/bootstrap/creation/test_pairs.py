"""A new run with DPO: the pairs in its shards and its held-out set, and what it refuses."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from bootstrap.creation.new_run import make_run, run_data
from bootstrap.creation.run_data import RunData
from bootstrap.creation.run_request import RunRequest
from llm_node.cli.reports.data_report import source_warnings
from model.data.pairs import only_chosen
from model.data.shards import ShardIndex, Tokens, between_boundaries, decode_tokens
from model.data.tokenizer import END_OF_TEXT, Tokenizer
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.identity import BlobId
from protocol.run.manifest import Manifest
from protocol.run.manifest_file import manifest_from_toml, manifest_to_toml
from tests.model.training.pairs import chat_model, dpo_request, polite_pairs, write_pairs

pytestmark = pytest.mark.slow

USER, GOOD, BAD = (
    {"role": role, "content": text} for role, text in [("user", "Hi"), ("assistant", "Yes"), ("assistant", "No")]
)


@pytest.fixture(scope="module")
def model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return chat_model(tmp_path_factory.mktemp("model"))


class Prepared:
    def __init__(self, folder: Path, request: RunRequest) -> None:
        self.store = BlobStore(folder / "blobs")
        self.data: RunData = run_data(request)
        self.manifest: Manifest = make_run(request, self.store, data=self.data)

    def tokens(self, blob: str | None) -> Tokens:
        return decode_tokens(self.store.read(BlobId(blob or "")), self.manifest.model.vocab_size)

    def shards(self) -> Tokens:
        index = ShardIndex.unpack(self.store.read(BlobId(self.manifest.data.index or "")))
        return np.concatenate([self.tokens(blob) for blob, _ in index.entries])

    def texts(self, tokens: Tokens) -> list[str]:
        """Each sample, with its trained parts in brackets and `$` as the end token."""
        tokenizer = Tokenizer.of_run(self.store.read(self.manifest.tokenizer_blob), self.manifest.tokenizer)

        def text(part: Tokens) -> str:
            decoded = tokenizer.decode(np.maximum(part, ~part).tolist(), with_special=True).replace(END_OF_TEXT, "$")
            return (f"[{decoded}]" if part[0] >= 0 else decoded).replace("\n", "")

        samples = between_boundaries(tokens)
        return ["".join(map(text, np.split(one, np.flatnonzero(np.diff(one >= 0)) + 1))) for one in samples]


def prepared(folder: Path, model: Path, records: list[Any], **changes: Any) -> Prepared:
    data = [str(write_pairs(folder / "own.jsonl", records))]
    return Prepared(folder, dpo_request(folder, model, data=data, **changes))


def test_each_form_of_a_pair_gives_both_answers_after_the_same_prompt(tmp_path: Path, model: Path) -> None:
    records = [
        {"prompt": "Hi", "chosen": "Yes", "rejected": "No"},
        {"prompt": [USER], "chosen": [GOOD], "rejected": [BAD]},
        {"chosen": [USER, GOOD], "rejected": [USER, BAD]},
        {"chosen": "\n\nHuman: Hi\n\nAssistant: Yes", "rejected": "\n\nHuman: Hi\n\nAssistant: No"},
        {"prompt": "Hi", "chosen": "Yes", "rejected": "Eh"},
        {"chosen": [USER, GOOD, USER, GOOD], "rejected": [USER, GOOD, USER, BAD]},
    ]
    run = prepared(tmp_path, model, records)
    assert sorted(run.texts(run.shards())) == [
        "u:Hi$a:Yes$u:Hi$a:[Yes$]u:Hi$a:Yes$u:Hi$a:[No$]",
        "u:Hi$a:[Yes$]u:Hi$a:[Eh$]",
        *["u:Hi$a:[Yes$]u:Hi$a:[No$]"] * 4,
    ]
    assert {*run.texts(only_chosen(run.shards()))} == {"u:Hi$a:[Yes$]", "u:Hi$a:Yes$u:Hi$a:[Yes$]"}


def test_records_that_are_no_pairs_are_skipped_with_their_reasons(tmp_path: Path, model: Path) -> None:
    reasons: dict[str, Any] = {
        "it has no rejected answer": {"prompt": "Hi", "completion": "Yes"},
        "differ only in the last answer": {"chosen": [USER, GOOD, USER, GOOD], "rejected": [USER, BAD]},
        "is empty or masked": {"prompt": "Hi", "chosen": "Yes", "rejected": " "},
        "the two conversations of a pair are longer than": {"prompt": "x y " * 8, "chosen": "Yes", "rejected": "No"},
    }
    run = prepared(tmp_path, model, [*polite_pairs(3), *reasons.values()])
    report = "\n".join(run.data.results[0].read.lines())
    assert [reason for reason in reasons if reason not in report] == []
    assert len(run.texts(run.shards())) == 3


def test_a_key_in_a_rejected_answer_is_redacted(tmp_path: Path, model: Path) -> None:
    key = "ghp_" + "aB3dE6gH9jK2mN5pQ8sT1vW4yZ7cF0iL3oR6"
    run = prepared(tmp_path, model, [{"prompt": "Hi", "chosen": "Yes", "rejected": key}])
    (text,) = run.texts(run.shards())
    assert key[4:12] not in text


def test_enough_pairs_are_held_out_with_all_others_of_their_prompts(tmp_path: Path, model: Path) -> None:
    records = [pair | {"rejected": answer} for pair in polite_pairs(500) for answer in ("No", "Eh")]
    run = prepared(tmp_path, model, records)
    held, trained = run.texts(run.tokens(run.manifest.data.heldout)), run.texts(run.shards())
    assert 60 <= len(held) == run.manifest.data.heldout_pairs < 100
    assert not {text.partition("$")[0] for text in held} & {text.partition("$")[0] for text in trained}


def test_without_the_option_the_summary_says_that_rejected_answers_are_unused(tmp_path: Path, model: Path) -> None:
    run = prepared(tmp_path, model, polite_pairs(3), settings={"inner.dpo_beta": 0.0})
    (line,) = source_warnings(run.data.results)
    assert "rejected answers of own.jsonl are unused (3)" in line
    assert "--dpo" in line
    assert [text.count("[") for text in run.texts(run.shards())] == [1, 1, 1]
    assert source_warnings(prepared(tmp_path, model, polite_pairs(3)).data.results) == []


def test_an_edited_manifest_can_change_beta_but_not_the_objective(tmp_path: Path, model: Path) -> None:
    def edited(before: float, after: float) -> Manifest:
        run = prepared(tmp_path, model, polite_pairs(3), settings={"inner.dpo_beta": before})
        return manifest_from_toml(manifest_to_toml(run.manifest).replace(f"dpo_beta = {before}", f"dpo_beta = {after}"))

    assert edited(0.1, 0.3).dpo_beta == 0.3
    with pytest.raises(UserError, match="again with --dpo"):
        edited(0.0, 0.1)
    with pytest.raises(UserError, match="again without --dpo"):
        edited(0.1, 0.0)


@pytest.mark.parametrize(
    ("changes", "remedy"),
    [
        ({"settings": {"inner.lora_rank": 0}}, "add --lora 16"),
        ({"settings": {"pipeline.stages": 2}}, "leave out --stages"),
        ({"data": ["local"], "heldout": "stdlib"}, "name their file with --data"),
        ({"train_on": "all"}, "leave out --train-on"),
        ({"keep_skills": True}, "leave out --keep-skills"),
        ({"is_open": True}, "leave out --open"),
        ({"data": [__file__]}, "plain text; --dpo needs records with the columns prompt, chosen and rejected"),
    ],
)
def test_what_dpo_cannot_do_is_refused_before_any_weights_are_read(
    tmp_path: Path, model: Path, changes: dict[str, Any], remedy: str
) -> None:
    with pytest.raises(UserError, match=rf"\A.*{remedy}\Z"):
        Prepared(tmp_path, dpo_request(tmp_path, model, **changes))
    assert BlobStore(tmp_path / "blobs").blobs() == []
