"""The organiser downloads and stores a model's weights once."""

import errno
import os
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
import torch

from bootstrap.creation.base_weights import BaseWeights
from bootstrap.creation.new_run import planned_run
from bootstrap.creation.source_reader import Progress
from model.architectures.transformer import Transformer
from model.data.reading.report import ReadReport
from model.formats.hub_download import download_small_files
from model.formats.huggingface_export import model_settings
from model.formats.pretrained_files import json_file
from model.formats.weights import encode_weights
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from tests.model.formats.fake_hub import NAME, FakeHub, fake_hub
from tests.model.formats.real_models import download
from tests.protocol.full_disk import folder_bytes, set_free_bytes
from tests.protocol.samples import flip_bit, manifest

WEIGHTS = "model.safetensors"


def random_weights(dtype: torch.dtype) -> bytes:
    generator = torch.Generator().manual_seed(0)
    shapes = {name: parameter.shape for name, parameter in Transformer(manifest().decoder).named_parameters()}
    return encode_weights({name: torch.randn(shape, generator=generator).to(dtype) for name, shape in shapes.items()})


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[FakeHub]:
    with fake_hub(tmp_path / "cache") as server:
        config = json_file(model_settings(manifest().decoder))
        server.files = {"config.json": config, "tokenizer.json": b"{}", WEIGHTS: random_weights(torch.bfloat16)}
        yield server


def stored(
    hub: FakeHub, root: Path, *, rank: int = 2, bits: int | None = None, progress: Progress = lambda doing, report: None
) -> list[Path]:
    """Afterwards, `hub.sent_bytes` counts only the weights."""
    draft = planned_run(NAME, base_bits=bits, overrides={"inner.lora_rank": rank})
    store = BlobStore(root / "prepared")
    weights = BaseWeights(draft, model=NAME, folder=download_small_files(NAME), store=store, progress=progress)
    hub.sent_bytes = 0
    return [*map(store.path, weights.store()[0])]


def test_one_copy_is_stored_and_a_second_run_needs_no_hub(hub: FakeHub, tmp_path: Path) -> None:
    inodes = [path.stat().st_ino for path in stored(hub, tmp_path)]
    assert hub.sent_bytes == len(hub.files[WEIGHTS]) == pytest.approx(folder_bytes(tmp_path), rel=0.1)
    hub.state = "disconnects"
    assert [path.stat().st_ino for path in stored(hub, tmp_path, rank=0)] == inodes


def test_rounded_weights_are_not_reused_for_training_all_weights(hub: FakeHub, tmp_path: Path) -> None:
    hub.files[WEIGHTS] = random_weights(torch.float32)
    assert {*stored(hub, tmp_path)}.isdisjoint(stored(hub, tmp_path, rank=0))


def test_weights_in_the_cache_are_used_and_kept(hub: FakeHub, tmp_path: Path) -> None:
    cached = download(NAME) / WEIGHTS
    stored(hub, tmp_path)
    assert hub.sent_bytes == 0
    assert cached.read_bytes() == hub.files[WEIGHTS]


def test_a_damaged_file_in_the_cache_does_not_become_the_base(hub: FakeHub, tmp_path: Path) -> None:
    expected = [path.name for path in stored(hub, tmp_path / "other")]
    flip_bit(blob := (download(NAME) / WEIGHTS).resolve())
    with pytest.raises(UserError, match=f"damaged.*delete {blob}"):
        stored(hub, tmp_path)
    blob.unlink()
    assert [path.name for path in stored(hub, tmp_path)] == expected


def test_a_base_is_not_reused_for_a_run_with_other_bits(hub: FakeHub, tmp_path: Path) -> None:
    assert {*stored(hub, tmp_path, bits=4)[1:]}.isdisjoint(stored(hub, tmp_path, bits=16))


def test_a_gated_model_is_downloaded_with_the_token(
    hub: FakeHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    hub.is_gated = True
    assert stored(hub, tmp_path)


def test_a_download_continues_after_it_breaks_off_and_after_ctrl_c(
    hub: FakeHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def stop_at_half(doing: str, report: ReadReport) -> None:
        if report.total_bytes and report.done_bytes > report.total_bytes / 2:
            raise KeyboardInterrupt

    expected = [path.name for path in stored(hub, tmp_path / "other")]
    monkeypatch.setattr("model.data.reading.retries.RETRY_WAITS_S", [0])
    hub.max_range_bytes = len(hub.files[WEIGHTS]) // 20
    with pytest.raises(KeyboardInterrupt):
        stored(hub, tmp_path, progress=stop_at_half)
    progress = mock.Mock()
    assert [path.name for path in stored(hub, tmp_path, progress=progress)] == expected
    assert hub.sent_bytes < 0.55 * len(hub.files[WEIGHTS])
    assert progress.call_args.args[1].done_bytes == progress.call_args.args[1].total_bytes


@pytest.mark.expects_warning("damaged")
def test_only_a_damaged_file_is_downloaded_again(hub: FakeHub, tmp_path: Path) -> None:
    path = stored(hub, tmp_path)[1]
    content = path.read_bytes()
    path.write_bytes(content[:-1])
    assert stored(hub, tmp_path)[1].read_bytes() == content
    assert hub.sent_bytes == pytest.approx(len(content), rel=0.2)


def test_a_small_disk_is_refused_before_the_download(
    hub: FakeHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_free_bytes(monkeypatch, 0.9 * len(hub.files[WEIGHTS]))
    with pytest.raises(UserError, match=r"more disk space.*another --home"):
        stored(hub, tmp_path)
    assert hub.sent_bytes < 0.1 * len(hub.files[WEIGHTS])


def test_a_full_disk_and_a_cut_file_are_named(hub: FakeHub, tmp_path: Path) -> None:
    full = OSError(errno.ENOSPC, "No space left")
    with mock.patch("os.fsync", side_effect=full), pytest.raises(UserError, match="No space left; free"):
        stored(hub, tmp_path)
    hub.files[WEIGHTS] = hub.files[WEIGHTS][:-1]
    with pytest.raises(UserError, match=f"{WEIGHTS} is damaged or cut off; download"):
        stored(hub, tmp_path)


def test_a_download_from_before_a_power_cut_is_not_continued(hub: FakeHub, tmp_path: Path) -> None:
    def stop_downloading(doing: str, report: ReadReport) -> None:
        if report.total_bytes and report.done_bytes > report.total_bytes / 2:
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        stored(hub, tmp_path, progress=stop_downloading)
    partial = [*tmp_path.glob("prepared/download-*/*")]
    assert partial
    for path in partial:
        path.write_bytes(bytes(path.stat().st_size))
        os.utime(path, (0, 0))
    assert [path.name for path in stored(hub, tmp_path)] == [path.name for path in stored(hub, tmp_path / "other")]


@pytest.mark.slow
def test_a_disk_that_cannot_lock_is_a_user_error(hub: FakeHub, tmp_path: Path) -> None:
    failing = mock.patch("bootstrap.creation.base_weights._lock", side_effect=OSError(errno.ENOLCK, "No locks"))
    with failing, pytest.raises(UserError, match=r"cannot store the weights .* No locks"):
        stored(hub, tmp_path)
