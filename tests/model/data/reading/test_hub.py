"""Streaming with the real `datasets` library from a local imitation of the Hugging Face Hub."""

import hashlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pyarrow
import pyarrow.parquet
import pytest

from tests.model.data.reading.files import jsonl
from tests.model.data.reading.server import Page, serving

pytestmark = pytest.mark.net
COMMIT = "a" * 40
CHAT = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello", "name": "Ann"}]
# huggingface_hub reads HF_ENDPOINT when it is imported, so the reading needs a process of its own.
READER = """
import json, sys
from protocol.errors import DataError
from tests.model.data.reading.files import read
results = {}
for name in sys.argv[1:]:
    try:
        results[name] = [getattr(document, "messages", document) for document in read(name)[0]]
    except DataError as error:
        results[name] = str(error)
print(json.dumps(results))
"""
NAMES = [
    "o/texts",
    "o/texts,split=test",
    "o/texts,split=dev",
    "o/two,config=de",
    "o/two",
    "o/two,config=fr",
    "o/chats",
    "o/none",
]


def repository(name: str, files: dict[str, bytes], card: dict[str, Any] | None = None) -> Iterator[tuple[str, Page]]:
    if card:
        files = files | {"README.md": f"---\n{json.dumps(card)}\n---\n".encode()}
    info = {"id": name, "sha": COMMIT, "cardData": card, "siblings": [{"rfilename": path} for path in files]}
    tree = [{"type": "file", "path": path, "size": len(body), "oid": COMMIT} for path, body in files.items()]
    for path, value in {
        "": info,
        f"/revision/{COMMIT}": info,
        f"/tree/{COMMIT}": tree,
        f"/paths-info/{COMMIT}": tree,
    }.items():
        yield f"/api/datasets/{name}{path}", Page(json.dumps(value).encode())
    for path, body in files.items():
        for revision in ("main", COMMIT):
            headers = {"X-Repo-Commit": COMMIT, "ETag": f'"{hashlib.sha256(body).hexdigest()}"'}
            yield f"/datasets/{name}/resolve/{revision}/{path}", Page(body, headers=headers)


@pytest.fixture(scope="module")
def results(tmp_path_factory: pytest.TempPathFactory) -> Any:
    folder = tmp_path_factory.mktemp("hub")
    pyarrow.parquet.write_table(pyarrow.table({"messages": [CHAT]}), folder / "a")
    texts = {f"{name}.jsonl": jsonl({"text": name}).encode() for name in ("train", "test", "en", "de")}
    configs = [{"config_name": name, "data_files": f"{name}.jsonl"} for name in ("en", "de")]
    pages = {
        **dict(repository("o/texts", texts)),
        **dict(repository("o/two", texts, {"configs": configs})),
        **dict(repository("o/chats", {"train.parquet": (folder / "a").read_bytes()})),
        "/api/datasets/o/none": Page(status=404, headers={"X-Error-Code": "RepoNotFound"}),
        "*": Page(status=404, headers={"X-Error-Code": "EntryNotFound"}),
    }
    environment = {name: value for name, value in os.environ.items() if not name.startswith("HF_")}
    with serving(pages) as address:
        environment |= {"HF_ENDPOINT": address, "HF_HOME": str(folder), "USE_TORCH": "0"}
        # `datasets` also asks a server with a fixed address about each dataset. This proxy refuses that at once.
        environment |= {"https_proxy": address, "no_proxy": "127.0.0.1"}
        command = [sys.executable, "-c", READER, *NAMES]
        output = subprocess.check_output(command, env=environment, cwd=Path(__file__).parents[4], timeout=300)
    return json.loads(output)


@pytest.mark.slow
def test_the_split_train_is_read_unless_another_split_or_a_config_is_named(results: Any) -> None:
    assert results["o/texts"] == ["train"]
    assert results["o/texts,split=test"] == ["test"]
    assert results["o/two,config=de"] == ["de"]


@pytest.mark.slow
def test_conversations_are_read_from_parquet(results: Any) -> None:
    assert results["o/chats"] == [CHAT]


@pytest.mark.slow
def test_a_wrong_name_is_refused_with_the_choices(results: Any) -> None:
    assert results["o/texts,split=dev"].endswith("add ,split=NAME to its name, with one of: train, test")
    assert results["o/two"].endswith("add ,config=NAME to its name, with one of: en, de")
    assert results["o/two,config=fr"].endswith("with one of: en, de")
    assert "neither a path nor a dataset on the Hugging Face Hub" in results["o/none"]
