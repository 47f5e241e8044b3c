"""Data with one record for each turn of a conversation."""

import re
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from model.data.local_data import read_local_data
from model.data.reading.options import DEFAULT_READING
from model.data.sequence_length import length_limit
from model.data.tokenizer import Tokenizer
from protocol.blobs.store import BlobStore
from tests.bootstrap.creation.prepared import prepare, write_records

pytestmark = pytest.mark.slow

GREETING = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]


def turns(conversation: int, num: int, *, branch: str = "") -> list[dict[str, Any]]:
    """The answers are like "A7.2;". `branch` changes the last one."""
    return [
        {"role": role, "content": text}
        for turn in range(num)
        for role, text in (("user", f"Q{turn}?"), ("assistant", f"A{conversation}.{turn}{branch * (turn == num - 1)};"))
    ]


def prefixes(start: list[dict[str, Any]]) -> list[dict[str, Any]]:
    return [{"messages": start + turns(number, num)} for number in range(40) for num in (1, 2, 3)]


def answers(text: str) -> Counter[str]:
    return Counter(re.findall(r"A\d+\.\w+;", text))


def conversations(text: str) -> set[str]:
    return set(re.findall(r"A(\d+)\.", text))


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("start", [[], GREETING], ids=["plain", "greeting"])
def test_each_answer_is_either_trained_once_or_held_out(tmp_path: Path, start: list[Any], order: int) -> None:
    made = prepare(tmp_path, write_records(tmp_path / "a.jsonl", (prefixes(start) + prefixes(start)[::3])[::order]))
    assert [*answers(made.trained + made.heldout).values()] == [1] * 120
    assert "Examples: 37 trained, 3 held out" in made.report
    assert "so that their answers are trained only once: 120" in made.report
    assert made.data.results[0].counts.num_conversations == 40


@pytest.mark.parametrize("start", [[], GREETING, GREETING * 2], ids=["plain", "greeting", "long greeting"])
@pytest.mark.parametrize("kind", ["completions", "branches", "reasoning"])
def test_records_that_all_stay_are_held_out_together(tmp_path: Path, kind: str, start: list[Any]) -> None:
    def record(number: int, num: int) -> dict[str, Any]:
        *history, answer = start + turns(number, num)
        return {
            "completions": {"prompt": history, "completion": [answer]},
            "branches": {"messages": start + turns(number, 2, branch="x" * num)},
            "reasoning": {"messages": [*history, answer | {"content": f"<think>Hm</think>{answer['content']}"}]},
        }[kind]

    records = [record(number, num) for number in range(40) for num in (1, 2, 3)]
    made = prepare(tmp_path, write_records(tmp_path / "a.jsonl", records))
    assert made.data.num_trained_examples + made.data.num_heldout_examples == 120
    assert len(conversations(made.heldout)) == 3
    assert conversations(made.heldout).isdisjoint(conversations(made.trained))


def test_a_long_conversation_is_no_greeting(tmp_path: Path) -> None:
    histories = [turns(number, num) for number in range(12) for num in range(1, 13)]
    records = [{"prompt": history[:-1], "completion": history[-1:]} for history in histories]
    made = prepare(tmp_path, write_records(tmp_path / "a.jsonl", records))
    assert conversations(made.heldout).isdisjoint(conversations(made.trained))


def test_a_prefix_stays_if_the_longer_record_does_not_train_its_answer(tmp_path: Path) -> None:
    longer = turns(0, 2)
    longer[1]["weight"] = 0
    made = prepare(tmp_path, write_records(tmp_path / "a.jsonl", [{"messages": turns(0, 1)}, {"messages": longer}]))
    assert made.data.num_trained_examples == 2


def test_local_data_loses_its_prefixes_too(tmp_path: Path) -> None:
    path = write_records(tmp_path / "a.jsonl", prefixes([]))
    run = prepare(tmp_path, path).manifest
    tokenizer_json = BlobStore(tmp_path / "blobs").read(run.tokenizer_blob)
    documents, _, summary, _ = read_local_data(
        path, run, tokenizer_json, reading=DEFAULT_READING, limit=length_limit(run)
    )
    tokens = np.concatenate([document.tokens for document in documents])
    assert [*answers(Tokenizer(tokenizer_json).decode(tokens[tokens >= 0].tolist())).values()] == [1] * 120
    assert "only once: 80" in summary
