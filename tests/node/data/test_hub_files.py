"""Peers get a public base model from the Hub or its cache, and every other one from the run's nodes."""

import asyncio
import contextlib
import json
import queue
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import psutil
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from bootstrap.creation.new_run import make_run
from bootstrap.creation.run_request import RunRequest
from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from model.formats.huggingface import WEIGHT_INDEX
from model.formats.weights import decode_tensors, encode_weights
from node.data import hub_conversion
from node.data.hub_files import HubFile, hub_size_factor, public_weight_files
from node.data.initial_files import fetch_initial_files
from node.storage.layout import RunFile
from protocol.blobs.store import BlobStore
from protocol.blobs.web import NotServedError, WebClient
from protocol.errors import DataError, TransportError
from protocol.helpers.child_process import Child, ChildEndedError
from protocol.identity import BlobId
from protocol.run.signed_manifest import SignedManifest
from protocol.run.sizes import initial_files_bytes
from protocol.wire.transport import Traffic
from tests.events import recording
from tests.llm_node.results.exports import started
from tests.model.architectures.wrapped.families import publish, trials_in_this_process
from tests.model.formats.fake_hub import COMMIT, NAME, FakeHub, fake_hub
from tests.model.formats.real_models import download
from tests.model.formats.reference_models import publish_in_4_bits
from tests.node.data.hashing import counting_hashed_bytes
from tests.node.runs import write_corpus
from tests.node.virtual_swarm import neighbourhood, session_of
from tests.protocol.samples import ORGANISER, flip_bit

pytestmark = [pytest.mark.net, pytest.mark.slow]
WEIGHTS = "model.safetensors"


class HubRun:
    """A run that starts from the model on a fake Hub."""

    def __init__(
        self, hub: FakeHub, folder: Path, *, is_cached: bool = False, base_bits: int | None = None, **settings: Any
    ) -> None:
        request = RunRequest(
            name="hub",
            organiser=ORGANISER.peer_id,
            model=NAME,
            base_bits=base_bits,
            data=[str(write_corpus(folder / "corpus"))],
            max_chars=20_000,
            heldout_tokens=160,
            overrides={"inner.sequence_tokens": 16}
            | {key.replace("__", "."): value for key, value in settings.items()},
        )
        self.manifest = make_run(request, BlobStore(folder / "blobs-1"))
        self._hub = hub
        self._folder = folder
        self.events, self.recorded = recording()
        if is_cached:
            download(NAME)

    async def fetch(self, stage: int | None = None, memory_bytes: int = 0) -> tuple[int, int]:
        """Let a peer without weights fetch them; returns the bytes that the Hub and the organiser have sent."""
        self._hub.sent_bytes = 0
        state = self.manifest.initial_state
        async with neighbourhood(self._folder, 2, with_organiser=True) as (peer, organiser):
            peer.transport.permits_web = lambda ip: True
            peer.store.take_from(organiser.store, BlobId(state.blobs[-1]))
            session = session_of(SignedManifest.sign(self.manifest, ORGANISER), peer, self.events, folder=self._folder)
            await fetch_initial_files(self.manifest, session.node, stage, memory_bytes=memory_bytes)
            assert stage is not None or set(peer.store.blobs()) == set(state.blobs)
            assert not (self._folder / RunFile.HUB_DOWNLOAD).exists()
            shutil.rmtree(peer.store.root)
            return self._hub.sent_bytes, organiser.transport.traffic.sent_bytes


@pytest.fixture
def _quick_conversions(monkeypatch: pytest.MonkeyPatch) -> None:
    """Convert in a thread, because a child process takes seconds to import torch."""

    @contextlib.contextmanager
    def in_thread(function: str, **options: object) -> Iterator[SimpleNamespace]:
        to_child, to_parent = queue.Queue[Any](), queue.Queue[Any]()
        for name, value in {"receive": to_child.get, "reply": to_parent.put, "set_limits": len}.items():
            monkeypatch.setattr(hub_conversion, name, value)
        with ThreadPoolExecutor() as pool:
            result = pool.submit(lambda: hub_conversion._convert(*to_child.get()))
            result.add_done_callback(lambda done: to_parent.put(done.exception() or done.result()))
            yield SimpleNamespace(
                send=lambda *values: to_child.put(values), receive=to_parent.get, process=psutil.Process()
            )

    monkeypatch.setattr(hub_conversion, "Child", in_thread)
    monkeypatch.setattr(hub_conversion, "_anonymous_bytes", lambda pid: 0)


def files_in(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.iterdir()}


@pytest.fixture(scope="module")
def decoder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("decoder")
    trained = started(folder, model="1m", settings={"model.vocab_size": 300})
    export_model(trained, folder / "export", ExportOptions(dtype="float32"))
    return folder / "export"


@pytest.fixture
def hub(decoder: Path, tmp_path: Path) -> Iterator[FakeHub]:
    with fake_hub(tmp_path / "cache") as server, trials_in_this_process():
        server.files = files_in(decoder)
        yield server


@pytest.mark.parametrize(("rank", "bits"), [(0, None), (4, 16), (4, 4)])
@pytest.mark.usefixtures("_quick_conversions")
async def test_the_hub_sends_the_runs_revision_instead_of_the_organiser(
    hub: FakeHub, tmp_path: Path, rank: int, bits: int | None
) -> None:
    run = HubRun(hub, tmp_path, inner__lora_rank=rank, base_bits=bits)
    hub.paths.clear()
    assert await run.fetch() == (len(hub.files[WEIGHTS]), 0)
    assert {*hub.paths} == {f"/{NAME}/resolve/{COMMIT}/{WEIGHTS}"}
    announced_bytes = hub_size_factor(run.manifest) * initial_files_bytes(run.manifest)
    assert announced_bytes == pytest.approx(hub.sent_bytes, rel=0.01)


@pytest.mark.usefixtures("_quick_conversions")
async def test_a_stage_downloads_only_its_layers_from_several_files(hub: FakeHub, tmp_path: Path) -> None:
    whole = hub.files.pop(WEIGHTS)
    tensors = decode_tensors(whole)
    places = {name: f"model-{number % 2}.safetensors" for number, name in enumerate(tensors)}
    for file in set(places.values()):
        hub.files[file] = encode_weights({name: tensors[name] for name in places if places[name] == file})
    hub.files[WEIGHT_INDEX] = json.dumps({"weight_map": places}).encode()
    from_hub, from_organiser = await HubRun(hub, tmp_path, pipeline__stages=2).fetch(stage=1)
    assert from_organiser == 0 < from_hub < 0.6 * len(whole)


@pytest.mark.usefixtures("_quick_conversions")
async def test_the_cache_is_read_only_for_a_public_model(
    hub: FakeHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_secret")
    run = HubRun(hub, tmp_path, is_cached=True)
    assert await run.fetch() == (0, 0)
    hub.is_gated = True
    from_hub, from_organiser = await run.fetch()
    assert from_hub == 0
    assert from_organiser > 0.99 * len(hub.files[WEIGHTS])
    hub.state = "disconnects"
    assert await run.fetch() == (0, from_organiser)


@pytest.mark.parametrize("change", ["values", "sizes", "header", "index"])
@pytest.mark.usefixtures("_quick_conversions")
async def test_other_weights_are_noticed_early_and_not_tried_again(hub: FakeHub, tmp_path: Path, change: str) -> None:
    run = HubRun(hub, tmp_path)
    whole = hub.files.pop(WEIGHTS)
    tensors = decode_tensors(whole)
    hub.files |= {
        "values": {WEIGHTS: encode_weights({name: tensor + 1 for name, tensor in tensors.items()})},
        "sizes": {WEIGHTS: encode_weights({name: tensor.flatten().repeat(2) for name, tensor in tensors.items()})},
        "header": {WEIGHTS: b"\xff" * len(whole)},
        "index": {WEIGHT_INDEX: b'{"weight_map": {"a": "../../../other/model/resolve/main/model.safetensors"}}'},
    }[change]
    assert 0 < (await run.fetch())[0] < len(whole) / 2
    assert (await run.fetch())[0] == 0


@pytest.mark.usefixtures("_quick_conversions")
async def test_a_cached_model_is_hashed_once(hub: FakeHub, tmp_path: Path) -> None:
    run = HubRun(hub, tmp_path, is_cached=True)
    with counting_hashed_bytes() as sizes:
        assert await run.fetch() == (0, 0)
    sizes.remove(len(hub.files[WEIGHTS]))  # the fake Hub has computed its ETag
    assert 1 <= sum(sizes) / initial_files_bytes(run.manifest) < 1.2


async def test_a_damaged_cache_is_named_and_other_nodes_send_the_model(hub: FakeHub, tmp_path: Path) -> None:
    run = HubRun(hub, tmp_path)
    flip_bit((download(NAME) / WEIGHTS).resolve())
    await run.fetch()
    assert "cache is damaged" in run.recorded.fields("hub_failed")[-1]["reason"]


async def test_a_wrapped_model_is_converted(hub: FakeHub, tmp_path: Path) -> None:
    hub.files = files_in(publish(tmp_path / "model", "gpt2"))
    run = HubRun(hub, tmp_path, inner__lora_rank=4)
    assert await run.fetch() == (len(hub.files[WEIGHTS]), 0), run.recorded[-1]


async def test_a_model_in_4_bits_comes_from_the_hub(hub: FakeHub, tmp_path: Path) -> None:
    publish_in_4_bits(tmp_path, "qwen2", skipped=["model.layers.1.mlp"])
    hub.files = files_in(tmp_path / "model")
    run = HubRun(hub, tmp_path, inner__lora_rank=4)
    assert await run.fetch() == (len(hub.files[WEIGHTS]), 0)
    first, *_, last = (event["fraction"] for event in run.recorded.fields("weights_progress"))
    assert (first, last) == (0, 1)


async def test_a_model_whose_conversion_needs_too_much_memory_comes_from_peers(hub: FakeHub, tmp_path: Path) -> None:
    run = HubRun(hub, tmp_path)
    assert (await run.fetch(memory_bytes=1))[0] == 0
    assert "memory" in run.recorded.fields("hub_failed")[-1]["reason"]


async def test_a_stopped_peer_continues_its_download(hub: FakeHub, tmp_path: Path) -> None:
    run = HubRun(hub, tmp_path)
    total_bytes = len(hub.files[WEIGHTS])
    copy = HubFile.copy

    async def stop_at_half(file: HubFile, span: range, *, write: Any) -> None:
        await copy(file, span[: total_bytes // 2 - hub.sent_bytes], write=write)
        if hub.sent_bytes == total_bytes // 2:
            fetching.cancel()
            await asyncio.Future()

    with mock.patch.object(HubFile, "copy", stop_at_half):
        fetching = asyncio.create_task(run.fetch())
        await asyncio.wait([fetching])
    assert fetching.cancelled()
    assert await run.fetch() == pytest.approx((total_bytes / 2, 0), rel=0.01)


async def test_a_broken_download_is_resumed_while_it_makes_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    data = bytes(range(100))

    async def break_off(request: web.BaseRequest) -> web.Response:
        return web.Response(status=206, body=data[request.http_range][:15])

    for name, value in {"_CHUNK_BYTES": 10, "_PROGRESS_BYTES": 10, "RETRY_S": 0}.items():
        monkeypatch.setattr(f"node.data.hub_files.{name}", value)
    async with RawTestServer(break_off) as server, WebClient(Traffic(), permits=lambda ip: True) as client:
        file = HubFile(client=client, url=str(server.make_url("/")), size_bytes=100, cached=None)
        assert await file.read(range(100)) == data
        monkeypatch.setattr("node.data.hub_files._PROGRESS_BYTES", 20)
        with pytest.raises(TransportError, match="cut off"):
            await file.read(range(100))


async def test_a_server_that_ignores_the_range_is_not_used(monkeypatch: pytest.MonkeyPatch) -> None:
    async def send_all(request: web.BaseRequest) -> web.Response:
        return web.Response(body=bytes(100))

    monkeypatch.setattr("node.data.hub_files.RETRY_S", 0)
    async with RawTestServer(send_all) as server, WebClient(Traffic(), permits=lambda ip: True) as client:
        file = HubFile(client=client, url=str(server.make_url("/")), size_bytes=100, cached=None)
        with pytest.raises(TransportError, match="cannot send a part"):
            await file.read(range(50, 100))


async def test_other_nodes_send_the_model_if_the_hub_is_turned_off_or_the_conversion_crashes(
    hub: FakeHub, tmp_path: Path
) -> None:
    run = HubRun(hub, tmp_path)
    with mock.patch("huggingface_hub.constants.HF_HUB_OFFLINE", True):
        assert (await run.fetch())[0] == 0
    with mock.patch.object(Child, "receive", side_effect=ChildEndedError(1)):
        assert (await run.fetch())[0] == 0
    assert "converting it fails" in run.recorded.fields("hub_failed")[-1]["reason"]


def test_a_conversion_stops_before_it_writes_more_than_the_manifest_allows() -> None:
    chunks = hub_conversion._limit_size([b"abc", b"d"], 3)
    assert next(chunks) == b"abc"
    with pytest.raises(DataError):
        next(chunks)


@pytest.mark.parametrize(
    ("results", "reason"),
    [
        ({"plan_files": []}, "weights differ"),
        ({"hub_size_factor": 0.1}, "files are larger"),
        ({"hub_size_factor": 1e9, "missing_initial_bytes": 1, "max_scratch_bytes": 0}, "files are larger"),
    ],
    ids=["other files", "too much traffic", "too much disk space"],
)
@pytest.mark.usefixtures("_quick_conversions")
async def test_a_model_that_does_not_fit_the_manifest_is_refused_before_its_download(
    hub: FakeHub, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, results: dict[str, object], reason: str
) -> None:
    run = HubRun(hub, tmp_path)
    for name, result in results.items():
        monkeypatch.setattr(hub_conversion, name, mock.Mock(return_value=result))
    assert (await run.fetch())[0] < len(hub.files[WEIGHTS]) / 100
    assert reason in run.recorded.fields("hub_failed")[-1]["reason"]


@pytest.mark.parametrize("name", ["pytorch_model.bin", "../../../other/resolve/main/model.safetensors"])
async def test_an_index_can_name_only_safetensors_files_of_its_own_model(name: str) -> None:
    text = json.dumps({"weight_map": {"weight": name}}).encode()
    index = mock.Mock(size_bytes=len(text), read=mock.AsyncMock(return_value=text))
    with (
        mock.patch("node.data.hub_files._find", side_effect=[NotServedError(), index, index]),
        pytest.raises(DataError, match="index"),
    ):
        await public_weight_files(mock.Mock(), mock.Mock())
