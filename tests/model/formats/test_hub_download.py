"""Models are found by their name or address, on the Hub or in the cache."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
from huggingface_hub.utils.tqdm import are_progress_bars_disabled

from model.formats.hub_download import _download, download_small_files, download_span, hub_sources, plain_name
from model.formats.model_folder import check_cached, check_folder
from protocol.errors import DataError, UserError
from tests.model.formats.fake_hub import NAME, FakeHub, fake_hub
from tests.model.formats.real_models import download

FILES = {
    "config.json": b"{}",
    "tokenizer.json": b"{ }",
    "chat_template.jinja": b"{{ messages }}",
    "model.safetensors.index.json": b'{"weight_map": {"a": "model-1.safetensors", "b": "model-2.safetensors"}}',
    "model-1.safetensors": b"1",
    "model-2.safetensors": b"2",
}


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[FakeHub]:
    with fake_hub(tmp_path) as server:
        server.files = FILES | {"modeling.py": b"code"}
        yield server


@pytest.mark.parametrize(
    "address",
    [
        "Qwen/Qwen3-0.6B",
        "https://huggingface.co/Qwen/Qwen3-0.6B",
        "https://www.huggingface.co/Qwen/Qwen3-0.6B/",
        "https://huggingface.co/Qwen/Qwen3-0.6B.git",
        "hf.co/Qwen/Qwen3-0.6B",
        "hf://Qwen/Qwen3-0.6B",
        "https://hf.co/Qwen/Qwen3-0.6B/tree/main",
        "https://huggingface.co/Qwen/Qwen3-0.6B/blob/main/config.json",
        "https://huggingface.co/Qwen/Qwen3-0.6B/discussions/3",
        "https://huggingface.co/Qwen/Qwen3-0.6B?library=transformers#usage",
    ],
)
def test_the_address_of_a_models_page_gives_its_name(address: str) -> None:
    assert plain_name(address) == "Qwen/Qwen3-0.6B"


@pytest.mark.parametrize(
    ("address", "problem"),
    [
        ("https://huggingface.co/datasets/a/b", "not the page of a model"),
        ("https://huggingface.co/Qwen", "not the page of a model"),
        ("https://example.org/a/b", "not the page of a model"),
        ("https://huggingface.co/a/b/tree/step-1000", "hf download a/b --revision"),
        ("https://huggingface.co/a/b/tree/main/checkpoint-5", "subfolder"),
    ],
)
def test_an_address_of_something_else_is_refused(address: str, problem: str) -> None:
    with pytest.raises(DataError, match=problem):
        plain_name(address)


@pytest.mark.parametrize("state", ["up", "mirror"])
def test_only_the_files_of_the_model_are_downloaded(hub: FakeHub, state: Any) -> None:
    hub.state = state
    folder = download_small_files(NAME)
    assert {path.name for path in folder.iterdir()} == {name for name in FILES if not name.endswith(".safetensors")}
    assert [(file.size_bytes, file.is_local) for file in hub_sources(NAME, folder)] == [(1, False)] * 2


@pytest.mark.parametrize("state", ["hangs", "disconnects"])
def test_the_cache_is_used_if_the_hub_does_not_answer(
    hub: FakeHub, state: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = download_small_files(NAME)
    monkeypatch.setattr("model.formats.hub_download.PING_S", 0.05)
    hub.state = state
    assert download_small_files(NAME) == download_small_files(NAME, needs_weights=False) == folder


@pytest.mark.parametrize("lost", ["config.json", "tokenizer.json", "chat_template.jinja", "model-2.safetensors"])
def test_an_incomplete_cache_is_named(hub: FakeHub, lost: str, monkeypatch: pytest.MonkeyPatch) -> None:
    (download(NAME) / lost).unlink()
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_ETAG_TIMEOUT", 0.05)
    hub.state = "hangs"
    with pytest.raises(DataError, match=rf"\(no answer\), and the copy in the cache has no {lost}; check"):
        hub_sources(NAME, download_small_files(NAME))


def test_a_failed_download_is_reported_in_one_line(hub: FakeHub) -> None:
    hub.state = "disconnects"
    with pytest.raises(DataError, match=rf"^cannot download {NAME} [^\n]*\); check the connection"):
        download_small_files(NAME)


@pytest.mark.parametrize(
    ("files", "problem"),
    [
        ({"adapter_config.json": b'{"base_model_name_or_path": "a/base"}'}, "is an adapter.* merge it into a/base"),
        ({"config.json": b"{}", "pytorch_model.bin": b""}, r"has its weights only in \.bin files"),
        ({"model-Q4_K_M.gguf": b""}, "has its weights only as GGUF"),
    ],
)
def test_a_repository_without_a_usable_model_is_named_for_what_it_is(
    hub: FakeHub, files: dict[str, bytes], problem: str
) -> None:
    hub.files = files
    with pytest.raises(DataError, match=f"^{NAME} {problem}"):
        download_small_files(NAME)


def test_the_small_files_are_downloaded_without_progress_bars(monkeypatch: pytest.MonkeyPatch) -> None:
    were_disabled = are_progress_bars_disabled()
    monkeypatch.setattr("huggingface_hub.snapshot_download", lambda *_, **__: str(are_progress_bars_disabled()))
    assert _download("some/model", is_listed=True).name == "True"
    assert are_progress_bars_disabled() == were_disabled


@pytest.mark.parametrize(
    ("token", "status", "headers", "cause"),
    [
        (None, 401, {}, "private and you are not logged in"),
        (None, 401, {"X-Error-Code": "GatedRepo"}, "its owner's permission"),
        ("hf_a", 403, {"X-Error-Code": "GatedRepo"}, "its owner's permission"),
        ("hf_a", 404, {"X-Error-Code": "RepoNotFound"}, "private and your token has no access"),
        (
            "hf_a",
            403,
            {"X-Error-Message": "Please enable access to public gated repositories"},
            "^your token has no access",
        ),
        ("hf_a", 401, {"X-Error-Message": "Invalid credentials in Authorization header"}, "may have expired"),
        ("hf_a", 403, {}, "a proxy refuses"),
        (None, 429, {"Retry-After": "86400"}, "too many requests from you; try again later, or run `hf auth login`"),
    ],
)
def test_a_refusal_names_its_cause(
    hub: FakeHub, monkeypatch: pytest.MonkeyPatch, token: str | None, status: int, headers: dict[str, str], cause: str
) -> None:
    monkeypatch.setattr("huggingface_hub.get_token", lambda: token)
    folder = download_small_files(NAME)
    url = hub_sources(NAME, folder)[0].place
    hub.refusal = status, headers
    with pytest.raises(DataError, match=cause):
        download_small_files("owner/other")
    with pytest.raises(DataError, match=cause):
        hub_sources(NAME, folder)
    with pytest.raises(DataError, match=cause):
        next(download_span(url, range(1), name=NAME))


@pytest.mark.parametrize("state", ["up", "disconnects"])
def test_a_damaged_small_file_in_the_cache_is_refused_until_it_is_deleted(hub: FakeHub, state: Any) -> None:
    path = download_small_files(NAME) / "chat_template.jinja"
    path.write_bytes(b"{{ massages }}")
    hub.state = state
    with pytest.raises(UserError, match=f"damaged.*delete {path.resolve()}"):
        download_small_files(NAME)
    with pytest.raises(UserError, match="damaged"):
        check_folder(path.parent, with_weights=False)
    path.resolve().unlink()
    hub.state = "up"
    assert (download_small_files(NAME) / path.name).read_bytes() == FILES[path.name]


def test_a_blob_may_have_its_id_in_git_and_be_shared_between_models(tmp_path: Path) -> None:
    blob = tmp_path / "blobs" / "ce013625030ba8dba906f756967f9e9ca394464a"
    blob.parent.mkdir()
    blob.symlink_to("a" * 64)
    (tmp_path / "LICENSE").symlink_to(blob)
    for path in (blob, tmp_path / "LICENSE"):
        blob.write_text("hello\n")
        check_cached([path])
        blob.write_text("hallo\n")
        with pytest.raises(UserError, match="damaged"):
            check_cached([path])


def test_a_server_that_ignores_ranges_is_refused(hub: FakeHub) -> None:
    hub.refusal = 200, {}
    with pytest.raises(DataError, match=r"^the server cannot send a part"):
        next(download_span(f"http://127.0.0.1:{hub.server_port}/file", range(1, 2), name=NAME))


@pytest.mark.usefixtures("hub")
def test_an_invalid_name_is_not_blamed_on_the_connection() -> None:
    with pytest.raises(DataError, match="neither a folder nor a model"):
        download_small_files("owner/a--b")


def test_a_file_whose_download_from_a_mirror_fails_does_not_count_as_absent(hub: FakeHub) -> None:
    hub.state = "mirror"
    with (
        mock.patch("huggingface_hub.hf_hub_download", side_effect=["config.json", ConnectionError("reset")]),
        pytest.raises(DataError, match=r"cannot download .*reset"),
    ):
        download_small_files(NAME)


@pytest.mark.usefixtures("hub")
@pytest.mark.parametrize("function", ["os.listdir", "hashlib.file_digest"])
def test_an_unreadable_cache_is_not_called_damaged(function: str) -> None:
    folder = download_small_files(NAME)
    with mock.patch(function, side_effect=PermissionError), pytest.raises(UserError, match="check its permissions"):
        check_folder(folder, with_weights=False)


def test_each_request_waits_for_the_end_of_a_rate_limit(hub: FakeHub, download_waits_s: list[float]) -> None:
    hub.refusal = 429, {"RateLimit": '"api";r=0;t=55'}
    hub.num_refusals = 1
    folder = download_small_files(NAME)
    hub.num_refusals = 1
    url = hub_sources(NAME, folder)[0].place
    hub.num_refusals = 1
    assert b"".join(download_span(url, range(1), name=NAME)) == b"1"
    assert download_waits_s == [55] * 3
