"""A run reads all its data by the rules with which it has begun, so its answers do not change halfway."""

import json
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest

from model.data.local_data import read_local_data
from model.data.reading.options import DEFAULT_READING
from model.data.sequence_length import length_limit
from model.data.tokenizer import Tokenizer
from node.storage.home import Home, load_run
from protocol.blobs.store import BlobStore
from tests.bootstrap.creation.prepared import pairs, prepare, write_records
from tests.stored.archives import unpack


@pytest.mark.slow
def test_class_labels_stay_indexes_in_a_stored_run_and_are_names_in_a_new_one(tmp_path: Path) -> None:
    features = {"answer": {"names": ["repair", "price"], "_type": "ClassLabel"}}
    metadata = {"huggingface": json.dumps({"info": {"features": features}})}
    table = pyarrow.table({"question": ["How much?"], "answer": [1]}, metadata=metadata)
    pyarrow.parquet.write_table(table, path := tmp_path / "site.parquet")
    unpack(27, tmp_path / "stored")
    stored, _ = load_run(Home.at(tmp_path / "stored" / "organiser"), "local")
    new = prepare(tmp_path, write_records(tmp_path / "chats.jsonl", pairs(40))).manifest
    tokenizer_json = BlobStore(tmp_path / "blobs").read(new.tokenizer_blob)
    tokenizer = Tokenizer.of_run(tokenizer_json, new.tokenizer)
    for manifest, answer in [(new.model_copy(update={"data": stored.data}), "1"), (new, "price")]:
        data = read_local_data(path, manifest, tokenizer_json, reading=DEFAULT_READING, limit=length_limit(manifest))
        (document,) = data.documents
        assert tokenizer.decode(document.tokens[document.tokens >= 0].tolist()).strip() == answer
