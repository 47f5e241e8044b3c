"""What `--model` may name: addresses, folders that hold no usable model, and the export of an earlier run."""

import errno
import json
import shutil
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from bootstrap.creation.new_run import make_run, planned_run
from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from model.formats.pretrained_files import PretrainedFiles
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.identity import BlobId
from tests.bootstrap.creation.prepared import pairs, prepare, write_records
from tests.bootstrap.creation.requests import request
from tests.llm_node.results.exports import started
from tests.model.architectures.wrapped.families import publish, trials_in_this_process
from tests.model.formats.fake_hub import NAME, fake_hub

POINTER = b"version https://git-lfs.github.com/spec/v1\noid sha256:0\nsize 1\n"


@pytest.fixture(scope="module")
def export(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The export of a run of the preset 1m with sequences of 32 tokens."""
    folder = tmp_path_factory.mktemp("preset")
    export_model(started(folder, model="1m", settings={"model.vocab_size": 300}), folder / "export", ExportOptions())
    return folder / "export"


@pytest.mark.slow
def test_the_address_of_a_models_page_works_like_its_name(
    export: Path, corpus: Path, store: BlobStore, tmp_path: Path
) -> None:
    address = f"https://huggingface.co/{NAME}/tree/main"
    with fake_hub(tmp_path / "cache") as hub:
        hub.files = {path.name: path.read_bytes() for path in export.iterdir()}
        assert planned_run(address).model == planned_run(str(export)).model
        published = make_run(request(corpus, model=address, overrides={}), store).initial_state.pretrained
    assert published
    assert published.name == NAME


@pytest.mark.parametrize(
    ("changes", "problem"),
    [
        ({"model.safetensors": POINTER}, r"model\.safetensors is a Git LFS pointer.*git lfs pull"),
        ({"tokenizer.json": POINTER}, r"tokenizer\.json is a Git LFS pointer"),
        ({"model.safetensors": None, "pytorch_model.bin": b""}, r"only in \.bin files"),
        ({"model.safetensors": None, "config.json": None, "model.gguf": b""}, "only as GGUF"),
        ({"model.safetensors": None, "config.json": None, "adapter_config.json": b"{}"}, "has adapters whose"),
        ({"model.safetensors": None, "adapter_config.json": b"{}"}, "has adapters whose"),
    ],
)
def test_a_folder_without_a_usable_model_is_named_for_what_it_is(
    export: Path, corpus: Path, store: BlobStore, tmp_path: Path, changes: dict[str, bytes | None], problem: str
) -> None:
    folder = shutil.copytree(export, tmp_path / "model")
    for name, content in changes.items():
        (folder / name).unlink(missing_ok=True)
        if content is not None:
            (folder / name).write_bytes(content)
    with pytest.raises(UserError, match=problem) as caught:
        make_run(request(corpus, model=str(folder), overrides={}), store)
    assert "\n" not in str(caught.value)


def test_a_file_is_not_taken_for_a_name_on_the_hub(export: Path) -> None:
    with pytest.raises(UserError, match="is a file; name a folder"):
        planned_run(str(export / "model.safetensors"))


def test_the_export_of_a_preset_run_goes_on_with_pre_training_at_a_third_of_the_rate(export: Path) -> None:
    first = planned_run("1m", overrides={"inner.sequence_tokens": 32, "inner.lr": 1.3e-3})
    assert planned_run(str(export)).inner == first.inner


def test_other_models_and_adapters_get_the_settings_of_fine_tuning(export: Path, tmp_path: Path) -> None:
    config = json.loads((export / "config.json").read_text())
    del config["pretrained_with_llm_node"]
    (tmp_path / "config.json").write_text(json.dumps(config))
    assert planned_run(str(tmp_path)).inner.optimizer == "adamw"
    lora = {"inner.lora_rank": 4}
    assert planned_run(str(export), overrides=lora).inner == planned_run(str(tmp_path), overrides=lora).inner


@pytest.mark.parametrize("setting", ["inner.sequence_tokens", "model.max_sequence_tokens"])
def test_the_context_of_an_own_export_can_be_raised(export: Path, setting: str) -> None:
    manifest = planned_run(str(export), overrides={setting: 2048})
    assert manifest.model.max_sequence_tokens == manifest.inner.sequence_tokens == 2048
    wrong: dict[str, Any] = {setting: "long"}
    with pytest.raises(UserError, match=setting):
        planned_run(str(export), overrides=wrong)


@pytest.mark.slow
def test_the_context_of_an_own_export_grows_only_if_conversations_need_it(
    export: Path, corpus: Path, tmp_path: Path
) -> None:
    chats = write_records(tmp_path / "chats.jsonl", pairs(30, "Long answer " * 20))
    made = prepare(tmp_path, chats, model=str(export), overrides={})
    assert made.data.num_trained_examples + made.data.num_heldout_examples == 30
    published = made.manifest.initial_state.pretrained
    assert published
    files = PretrainedFiles.unpack(BlobStore(tmp_path / "blobs").read(BlobId(published.blob)))
    assert files.settings("config.json")["max_position_embeddings"] == made.manifest.inner.sequence_tokens > 256
    assert prepare(tmp_path, corpus, model=str(export), overrides={}).manifest.inner.sequence_tokens == 32


def test_the_next_export_has_the_raised_context_and_can_be_trained_on_again(export: Path, tmp_path: Path) -> None:
    second = started(tmp_path, model=str(export), settings={"inner.sequence_tokens": 64})
    export_model(second, tmp_path / "second", ExportOptions())
    assert json.loads((tmp_path / "second" / "tokenizer_config.json").read_text())["model_max_length"] == 64
    third = planned_run(str(tmp_path / "second"))
    assert third.model.max_sequence_tokens == 64
    assert third.inner.optimizer == "muon"


@pytest.mark.parametrize("name", ["LICENSE", "chat_template.jinja", "README.md", "tokenizer.json", "model.safetensors"])
def test_a_link_that_leads_out_of_a_models_folder_is_refused(
    export: Path, corpus: Path, store: BlobStore, tmp_path: Path, name: str
) -> None:
    folder = Path(shutil.copytree(export, tmp_path / "model"))
    (folder / name).touch()
    (folder / name).symlink_to((folder / name).rename(tmp_path / "private"))
    with pytest.raises(UserError, match=f"{name} is a symbolic link to .*private"):
        make_run(request(corpus, model=str(folder), overrides={}), store)
    assert store.blobs() == []


@pytest.mark.parametrize("place", ["../private.safetensors", "{}/private.safetensors", "up/private.safetensors", 7])
def test_an_index_cannot_name_weights_outside_the_folder(
    export: Path, corpus: Path, store: BlobStore, tmp_path: Path, place: object
) -> None:
    folder = Path(shutil.copytree(export, tmp_path / "model"))
    (folder / "model.safetensors").rename(tmp_path / "private.safetensors")
    (folder / "up").symlink_to("..")
    index = {"weight_map": {"any": place.format(tmp_path) if isinstance(place, str) else place}}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    with pytest.raises(UserError, match=r"not a file of its folder|outside the model's folder"):
        make_run(request(corpus, model=str(folder), overrides={}), store)


def test_a_snapshot_in_the_cache_of_hugging_face_can_be_named_as_a_folder(
    export: Path, corpus: Path, store: BlobStore, tmp_path: Path
) -> None:
    shutil.copytree(export, tmp_path / "models--a--b" / "blobs")
    folder = tmp_path / "models--a--b" / "snapshots" / "main"
    folder.mkdir(parents=True)
    for path in export.iterdir():
        (folder / path.name).symlink_to(f"../../blobs/{path.name}")
    assert make_run(request(corpus, model=str(folder), overrides={}), store).is_fine_tuning


def test_a_full_disk_is_named_when_the_path_of_the_model_is_saved(
    export: Path, corpus: Path, store: BlobStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("bootstrap.creation.new_run.write_state", Mock(side_effect=OSError(errno.ENOSPC, "full")))
    with pytest.raises(UserError, match="full; free some space"):
        make_run(request(corpus, model=str(export), overrides={}), store, private=tmp_path)


def test_a_tokenizer_with_more_tokens_than_the_model_is_refused(
    export: Path, corpus: Path, store: BlobStore, tmp_path: Path
) -> None:
    config = shutil.copytree(export, tmp_path / "model") / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"vocab_size": 264}))
    with pytest.raises(UserError, match="but the model only 264"):
        make_run(request(corpus, model=str(config.parent), overrides={}), store)


@pytest.mark.slow
def test_the_shape_of_a_wrapped_model_cannot_be_set(tmp_path: Path) -> None:
    model = str(publish(tmp_path / "model", "gpt2"))
    with trials_in_this_process(), pytest.raises(UserError, match="num_layers cannot be set for a gpt2 model"):
        planned_run(model, from_scratch=True, overrides={"model.num_layers": 1})
