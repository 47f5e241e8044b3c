"""Runs that continue from a pretrained model, with all its weights or with adapters only."""

import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from bootstrap.checkpoints.model_check import initial_loss
from bootstrap.creation.new_run import make_run
from bootstrap.creation.run_length import RunLength
from bootstrap.creation.run_request import RunRequest
from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import Sampling, load_trained
from model.architectures.layers.precision import Precision
from model.data.batches import heldout_batches
from model.data.shards import decode_tokens
from model.formats.checkpoint import save_checkpoint
from model.formats.pretrained_tokenizer import read_tokenizer
from model.training.memory_estimate import MEMORY_MARGIN, MemoryEstimate
from model.training.memory_messages import shortage
from node.computing.device_choice import InferenceDevice
from node.storage.home import Home, keep_manifest
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.identity import BlobId
from protocol.run.manifest import Manifest
from protocol.run.manifest_file import manifest_from_toml
from protocol.run.records import SnapshotRef
from protocol.run.sizes import max_snapshot_bytes
from protocol.run.work_units import num_epochs
from tests.net.swarm import RealSwarm
from tests.node.learners.learners import device_learner, snapshot_of, stage_learner
from tests.node.pipeline.stage_backups import approve
from tests.node.pretrained import END, SETTINGS, published, run_from
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.samples import ORGANISER

pytestmark = pytest.mark.slow


def heldout_loss(model: Any, manifest: Manifest, store: BlobStore) -> float:
    """The held-out loss of a model of transformers."""
    tokens = decode_tokens(store.read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)
    total, count = 0.0, 0
    with torch.no_grad():
        for batch in heldout_batches(tokens, sequence_tokens=manifest.inner.sequence_tokens, num_sequences=4):
            total += float(model(batch, labels=batch).loss) * len(batch)
            count += len(batch)
    return total / count


def test_unusable_text_is_found_before_the_weights_are_read(tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    with pytest.raises(UserError, match="no usable record"):
        run_from(tmp_path, data=[str(tmp_path / "empty")])
    assert BlobStore(tmp_path / "blobs").blobs() == []


def test_a_chat_model_can_be_trained_on_conversations_alone(tmp_path: Path) -> None:
    (tmp_path / "chats").mkdir()
    lines = [json.dumps({"messages": [{"role": "user", "content": f"What is {n} + 1?"}]}) for n in range(99)]
    (tmp_path / "chats" / "a.jsonl").write_text("\n".join(lines))
    signed, _ = run_from(tmp_path, data=[str(tmp_path / "chats")], train_on="all", inner__sequence_tokens=64)
    assert signed.manifest.data.train_tokens > 1000


@pytest.mark.parametrize("rank", [0, 4])
def test_peers_begin_with_the_loss_of_the_pretrained_model(tmp_path: Path, rank: int) -> None:
    from transformers import AutoModelForCausalLM

    signed, store = run_from(tmp_path, inner__lora_rank=rank)
    heldout = decode_tokens(store.read(BlobId(signed.manifest.data.heldout)), signed.manifest.model.vocab_size)
    expected = heldout_loss(AutoModelForCausalLM.from_pretrained(tmp_path / "model"), signed.manifest, store)
    assert device_learner(signed.manifest, heldout=heldout, store=store).evaluate() == pytest.approx(expected, abs=1e-4)


@pytest.mark.parametrize(
    ("changes", "epochs"),
    [
        ({}, 3.0),
        ({"length": RunLength(epochs=1)}, 1.0),
        ({"length": RunLength(days=1)}, None),
        ({"overrides": {"sync.total_s": 0}}, None),
        ({"from_scratch": True}, None),
        ({"data": ["local"], "heldout": "stdlib"}, 3.0),
    ],
)
def test_fine_tuning_takes_three_epochs_by_default(
    tmp_path: Path, changes: dict[str, Any], epochs: float | None
) -> None:
    model = str(published(tmp_path))
    request = RunRequest(
        name="tuned", organiser=ORGANISER.peer_id, model=model, data=["stdlib"], max_chars=20_000, heldout_tokens=1100
    )
    assert num_epochs(make_run(replace(request, **changes), BlobStore(tmp_path / "blobs"))) == epochs


@pytest.mark.net
@pytest.mark.parametrize("rank", [0, pytest.param(4, marks=pytest.mark.very_slow)])
def test_three_peers_continue_from_a_pretrained_model(tmp_path: Path, rank: int) -> None:
    """Real processes lower its loss, and the result works in transformers."""
    from transformers import AutoModelForCausalLM

    model = str(published(tmp_path))
    length = {"sync.total_s": 0, "sync.total_tokens": 6400}  # in a given time, a busy machine takes too few steps
    settings = SETTINGS | length | {"inner.warmup_steps": 0, "inner.lora_rank": rank}
    with RealSwarm(tmp_path, settings, model=model) as swarm:
        bootstrap = swarm.bootstrap()
        peers = [swarm.join(f"peer-{number}", f"--peer={bootstrap.link}") for number in range(3)]
        losses = [peer.wait_for("summary")["heldout_loss_end"] for peer in peers]
        done = swarm.command("export", str(tmp_path / "exported"), f"--home={peers[0].home}")
        assert done.returncode == 0, done.stderr
    manifest = manifest_from_toml((tmp_path / "run.toml").read_text())
    store = BlobStore(Home.at(tmp_path / "bootstrap").prepared)
    before, after = (
        heldout_loss(AutoModelForCausalLM.from_pretrained(folder), manifest, store)
        for folder in (model, tmp_path / "exported")
    )
    assert losses == pytest.approx([after] * 3, abs=1e-4)
    assert after < before - 0.05


@pytest.mark.parametrize("rank", [0, 4])
def test_each_stage_needs_only_the_files_of_its_own_layers(tmp_path: Path, rank: int) -> None:
    signed, store = run_from(tmp_path, pipeline__stages=3, inner__lora_rank=rank)
    manifest, files = signed.manifest, signed.manifest.initial_state.files
    assert manifest.pipeline.skip_ratio == 0.0, "a pretrained model has not learnt to do without some layers"
    whole = device_learner(manifest, heldout=np.zeros(256, np.uint16), store=store).trainer.backend.model.state_dict()
    own_files = ([0, 1], [2], [3, 4])
    found: dict[str, torch.Tensor] = {}
    for stage, own in enumerate(own_files):
        some = BlobStore(tmp_path / str(stage))
        assert [some.put(store.read(BlobId(files[number]))) for number in own] == [files[number] for number in own]
        found |= stage_learner(manifest, stage=stage, store=some).trainer.worker.stage.state_dict()
    assert found.keys() == whole.keys()
    assert all(torch.equal(found[name], whole[name]) for name in whole)


def test_a_model_on_the_hub_is_checked_before_its_weights_are_downloaded(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked: list[bool] = []

    def download(name: str, *, needs_weights: bool) -> Path:
        asked.append(needs_weights)
        return tmp_path

    monkeypatch.setattr("bootstrap.creation.new_run.download_small_files", download)
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "gpt99"}))
    request = RunRequest(name="run", organiser=ORGANISER.peer_id, model="a/b", data=["stdlib"])
    with pytest.raises(
        UserError, match=r"^a/b has a model of type gpt99, which transformers .* does not know; try a newer"
    ):
        make_run(request, BlobStore(tmp_path / "blobs"))
    assert asked == [False]


def test_a_peer_with_little_memory_saves_some(tmp_path: Path) -> None:
    signed, _ = run_from(tmp_path, inner__sequence_tokens=64, inner__step_sequences=8)
    needed = int(MemoryEstimate(signed.manifest).needed_bytes() * MEMORY_MARGIN)
    assert MemoryEstimate(signed.manifest, needed + 1).fits()
    assert not MemoryEstimate(signed.manifest, needed - 1).fits()
    assert shortage(MemoryEstimate(signed.manifest, needed - 1)) is None


def test_saving_memory_helps_on_gpus_too(tmp_path: Path) -> None:
    signed, _ = run_from(tmp_path)
    estimate = MemoryEstimate(signed.manifest, device="cuda", precision=Precision(torch.bfloat16))
    assert estimate.min_bytes() < 0.8 * estimate.needed_bytes()


@pytest.mark.slow
@pytest.mark.parametrize("bits", [16, 4])
def test_all_peers_measure_the_loss_of_the_runs_own_base(tmp_path: Path, bits: int) -> None:
    signed, store = run = run_from(tmp_path, inner__lora_rank=4, base_bits=bits)
    manifest = signed.manifest
    heldout = decode_tokens(store.read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)
    expected = initial_loss(manifest, store, heldout, InferenceDevice("cpu"))
    options: dict[str, Any]
    for options in ({"saves_memory": True}, {"precision": "int8"}):
        (homes := tmp_path / min(options)).mkdir()
        swarm = VirtualSwarm(run, homes)
        swarm.train("a", max_rounds=1, **options)
        assert swarm.summaries["a"].initial_loss == pytest.approx(expected, abs=2e-6)


def test_adapters_larger_than_the_model_can_be_downloaded(tmp_path: Path) -> None:
    signed, store = run_from(tmp_path, inner__lora_rank=256)
    learner = device_learner(signed.manifest, heldout=np.zeros(256, np.uint16), store=store)
    assert len(snapshot_of(learner)) < max_snapshot_bytes(signed.manifest)


def test_from_scratch_takes_only_shape_and_tokenizer(tmp_path: Path) -> None:
    signed, _ = run_from(tmp_path, from_scratch=True)
    assert signed.manifest.model.family == "qwen3"
    assert signed.manifest.tokenizer.end_of_text == END
    assert not signed.manifest.initial_state.files


def test_settings_that_contradict_the_weights_are_refused(tmp_path: Path) -> None:
    with pytest.raises(UserError, match=r"model\.num_layers cannot be changed"):
        run_from(tmp_path, model__num_layers=2)
    with pytest.raises(UserError, match="lora_rank needs the weights of a pretrained model"):
        run_from(tmp_path, from_scratch=True, inner__lora_rank=4)
    for name in ("nowhere", ""):
        with pytest.raises(UserError, match=f"no model '{name}'"):
            run_from(tmp_path, model=name)


def test_a_model_that_is_too_large_for_a_run_is_refused_with_a_remedy(tmp_path: Path) -> None:
    from transformers import Qwen3Config

    config = Qwen3Config(hidden_size=32, vocab_size=300_000)
    config.save_pretrained(tmp_path / "large")
    with pytest.raises(UserError, match=r"vocab_size: .*; use another model"):
        run_from(tmp_path, model=str(tmp_path / "large"))


@pytest.mark.parametrize("stages", [1, 3])
def test_adapters_are_exported_alone_or_as_a_model_that_can_start_another_run(tmp_path: Path, stages: int) -> None:
    signed, store = run_from(tmp_path, pipeline__stages=stages, inner__lora_rank=4)
    home = Home.at(tmp_path)
    folder = home.run(signed.manifest.run_id)
    keep_manifest(folder, signed)
    if stages == 1:
        learner = device_learner(signed.manifest, heldout=np.zeros(256, np.uint16), store=store)
        tensors, meta = learner.state.checkpoint()
        save_checkpoint(folder / "checkpoints", tensors, meta | {"ledger": "{}", "end": "{}"}, generation=1)
    else:
        states = [snapshot_of(stage_learner(signed.manifest, stage=stage, store=store)) for stage in range(stages)]
        approve(folder, [SnapshotRef(round=1, root=store.put(data)) for data in states])
    store.root.rename(folder / "blobs")
    trained = load_trained(home, None)
    export_model(trained, tmp_path / "adapters", ExportOptions(adapter=True, base=str(tmp_path / "model")))
    export_model(trained, tmp_path / "whole", ExportOptions())
    assert read_tokenizer(tmp_path / "whole").chat_template == "{{ messages }}"
    assert isinstance("".join(trained.sample("def ", Sampling(max_tokens=5))), str)
    again, _ = run_from(tmp_path, model=str(tmp_path / "whole"), inner__lora_rank=4)
    assert again.manifest.initial_state.files == signed.manifest.initial_state.files, "new adapters change nothing"
