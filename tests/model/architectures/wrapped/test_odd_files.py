"""Pretrained models with unusual or contradictory files, and files of a hostile organiser."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import tokenizers
import torch
from safetensors.torch import load_file

from llm_node.results.export import export_model
from llm_node.results.export_check import read_export
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import TrainedModel
from model.architectures.wrapped.trial import run_trial
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.data.tokenizer import Tokenizer
from model.formats.pretrained_files import PretrainedFiles, json_file
from model.formats.weights import encode_weights
from model.formats.wrapped_import import read_spec
from model.training.initial_model import initial_model
from model.training.weight_files import other_parts
from protocol.errors import CheckpointError, DataError, UserError
from protocol.identity import BlobId
from tests.model.architectures.wrapped.families import (
    TOKENS,
    change_config,
    load,
    model_of,
    publish,
    run_of,
    spec_of,
    their_loss,
)
from tests.node.runs import Run

pytestmark = pytest.mark.slow


def untrained(run: Run) -> TrainedModel:
    manifest, store = run[0].manifest, run[1]
    assert manifest.initial_state.pretrained
    data = store.read(manifest.tokenizer_blob)
    return TrainedModel(
        manifest=manifest,
        model=model_of(run),
        tokenizer=Tokenizer.of_run(data, manifest.tokenizer),
        tokenizer_json=data,
        round=0,
        read_other_parts=lambda: other_parts(manifest, store),
        pretrained_files=PretrainedFiles.unpack(store.read(BlobId(manifest.initial_state.pretrained.blob))),
    )


def test_gemma_4_in_shards_of_bf16_keeps_its_vision_and_audio_parts(tmp_path: Path) -> None:
    load(publish(tmp_path / "whole", "gemma4")).bfloat16().save_pretrained(tmp_path / "model", max_shard_size="100KB")
    for path in (tmp_path / "whole").glob("tokenizer*"):
        shutil.copy(path, tmp_path / "model")
    trained = untrained(run_of(tmp_path, "gemma4"))
    export_model(trained, tmp_path / "exported", ExportOptions())
    before, after = load(tmp_path / "model"), load(tmp_path / "exported")
    assert trained.model.loss(TOKENS).item() == pytest.approx(their_loss(before, TOKENS).item(), abs=1e-5)
    torch.testing.assert_close(after.state_dict(), before.state_dict(), atol=0, rtol=0)


def test_a_head_of_its_own_is_not_replaced_by_the_embedding(tmp_path: Path) -> None:
    change_config(publish(tmp_path / "model", "phi3"), tie_word_embeddings=True)
    with pytest.raises(UserError, match=r"lm_head\.weight of its own.*set tie_word_embeddings to false"):
        run_of(tmp_path, "phi3")


def test_weights_are_not_rounded_to_the_dtype_that_the_config_names(tmp_path: Path) -> None:
    theirs = load(publish(tmp_path / "model", "phi3"))
    theirs.lm_head.weight.data += 1e-5
    theirs.save_pretrained(tmp_path / "model")
    change_config(tmp_path / "model", dtype="bfloat16")
    assert torch.equal(model_of(run_of(tmp_path, "phi3")).network.lm_head.weight, theirs.lm_head.weight)


def test_mistral_with_layer_types_has_its_window_only_in_those_layers(tmp_path: Path) -> None:
    change_config(publish(tmp_path / "model", "ministral"), model_type="mistral")
    run = run_of(tmp_path, "ministral")
    expected = their_loss(load(tmp_path / "model"), TOKENS).item()
    assert model_of(run).loss(TOKENS).item() == pytest.approx(expected, abs=1e-5)
    export_model(untrained(run), tmp_path / "exported", ExportOptions())


def test_an_added_token_that_the_model_lacks_is_read_as_text(tmp_path: Path) -> None:
    path = publish(tmp_path / "model", "phi3", vocab_size=300) / "tokenizer.json"
    tokenizer = tokenizers.Tokenizer.from_file(str(path))
    tokenizer.add_special_tokens(["<image_soft_token>"])
    tokenizer.save(str(path))
    assert tokenizer.token_to_id("<image_soft_token>") == 300
    assert max(untrained(run_of(tmp_path, "phi3")).tokenizer.encode("<image_soft_token>")) < 300


def test_rwkv_keeps_its_weights_in_a_forward_pass(tmp_path: Path) -> None:
    model = model_of(run_of(tmp_path, "rwkv"))
    model.loss(TOKENS)
    published = load_file(tmp_path / "model" / "model.safetensors")
    assert all(torch.equal(parameter, published[name]) for name, parameter in model.network.named_parameters())


def test_settings_that_fail_only_on_a_long_text_give_one_line() -> None:
    """This family begins to count positions after the id of its padding token."""
    sizes = {"vocab_size": 320, "hidden_size": 12, "intermediate_size": 8, "num_hidden_layers": 1}
    settings = json.dumps({"model_type": "roberta", "is_decoder": True, "max_position_embeddings": 300} | sizes)
    model = WrappedModel(spec_of(settings, **run_trial(settings).shape))
    model.load_state_dict(
        {name: torch.zeros(parameter.shape) for name, parameter in model.named_parameters()}, strict=False, assign=True
    )
    with pytest.raises(DataError, match=r"cannot compute the run's roberta model on 300 tokens .*tell the organiser"):
        model.loss(torch.full((1, 301), 5))


def test_files_that_are_too_large_are_not_read_into_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    signed, store = run_of(tmp_path, "phi3")
    large = store.put(encode_weights({"filler": torch.zeros(1 << 20)}))
    read = store.read
    monkeypatch.setattr(store, "read", lambda blob: pytest.fail("it was read") if blob == large else read(blob))
    state = signed.manifest.initial_state
    for number in range(len(state.files)):
        files = [str(large) if index == number else file for index, file in enumerate(state.files)]
        manifest = signed.manifest.model_copy(update={"initial_state": state.model_copy(update={"files": files})})
        if number == len(state.files) - 1:
            assert [*other_parts(manifest, store)] == ["filler"]
        else:
            with pytest.raises(CheckpointError, match="do not fit"):
                initial_model(manifest, None, store)


@pytest.mark.parametrize(
    "settings", [{"model_type": "gpt2", "n_layer": 1}, {"model_type": "mamba", "num_hidden_layers": 1}]
)
def test_an_export_refuses_the_config_of_another_model(tmp_path: Path, settings: dict[str, Any]) -> None:
    trained = untrained(run_of(tmp_path, "phi3"))
    assert trained.pretrained_files
    files = PretrainedFiles({**trained.pretrained_files.files, "config.json": json.dumps(settings).encode()})
    with pytest.raises(UserError, match="describes another model than the one that was trained"):
        export_model(replace(trained, pretrained_files=files), tmp_path / "exported", ExportOptions())


def with_config(trained: TrainedModel, changes: dict[str, Any]) -> TrainedModel:
    """`changes` can also have some of the settings of a part."""
    source = trained.pretrained_files
    assert source
    config = source.settings("config.json")
    config |= {key: config[key] | value if isinstance(value, dict) else value for key, value in changes.items()}
    return replace(trained, pretrained_files=PretrainedFiles({**source.files, "config.json": json_file(config)}))


@pytest.mark.parametrize(
    ("family", "changes"),
    [
        ("gpt2", [{"n_layer": 1}, {"n_layer": 3}, {"n_layer": 10**9}, {"activation_function": "relu"}]),
        ("gemma3", [{"text_config": {"sliding_window": 4}}, {"vision_config": {"intermediate_size": 10**9}}]),
    ],
)
def test_an_export_refuses_other_settings_of_the_same_family(
    tmp_path: Path, family: str, changes: list[dict[str, Any]]
) -> None:
    trained = untrained(run_of(tmp_path, family))
    for change in changes:
        with pytest.raises(UserError, match="describes another model than the one that was trained"):
            export_model(with_config(trained, change), tmp_path / "exported", ExportOptions())


def test_a_config_that_fails_the_trial_is_not_even_parsed_in_this_process(tmp_path: Path) -> None:
    trained = untrained(run_of(tmp_path, "gpt2"))
    export_model(trained, tmp_path / "exported", ExportOptions())
    hostile = with_config(trained, {"n_layer": 10**8})
    change_config(tmp_path / "model", n_layer=10**8)
    with (
        mock.patch("model.architectures.wrapped.trial._ask_worker", side_effect=DataError("it is too large")),
        mock.patch("transformers.GPT2Config.from_dict", side_effect=lambda _: pytest.fail("it was parsed")),
    ):
        with pytest.raises(UserError, match="it is too large"):
            read_spec(tmp_path / "model")
        for action in (export_model, read_export):
            with pytest.raises(UserError, match="it is too large"):
                action(hostile, tmp_path / "exported", ExportOptions())


def test_gguf_has_the_defaults_of_settings_that_the_manifest_leaves_out(tmp_path: Path) -> None:
    signed, store = run = run_of(tmp_path, "granite")
    spec = signed.manifest.transformers
    assert spec
    settings = {name: value for name, value in json.loads(spec.settings).items() if name != "rms_norm_eps"}
    manifest = signed.manifest.model_copy(
        update={"optional_transformers": spec.model_copy(update={"settings": json.dumps(settings)})}
    )
    trained = replace(untrained(run), manifest=manifest, model=initial_model(manifest, None, store))
    export_model(trained, tmp_path / "gguf", ExportOptions(format="gguf"))
    assert (tmp_path / "gguf" / "model.gguf").exists()


def test_a_lack_of_memory_is_not_blamed_on_the_model(tmp_path: Path) -> None:
    trained = untrained(run_of(tmp_path, "phi3"))
    fail = mock.Mock(side_effect=MemoryError)
    with mock.patch("transformers.Phi3ForCausalLM.forward", fail), pytest.raises(MemoryError):
        trained.model.loss(TOKENS)
    with mock.patch("transformers.core_model_loading.revert_weight_conversion", fail), pytest.raises(MemoryError):
        export_model(trained, tmp_path / "exported", ExportOptions())


@pytest.mark.parametrize(
    ("error", "problem"),
    [
        (KeyError("w"), "cannot be read .*download the model again"),
        (MemoryError(), "needs too much memory"),
        (DataError("our own message"), "^our own message$"),
    ],
)
def test_a_failed_conversion_asks_for_a_new_download_unless_memory_ran_out(
    tmp_path: Path, error: Exception, problem: str
) -> None:
    publish(tmp_path / "model", "qwen3_moe")
    with (
        mock.patch("transformers.core_model_loading.WeightConverter.convert", side_effect=error),
        pytest.raises(UserError, match=problem),
    ):
        run_of(tmp_path, "qwen3_moe")


@pytest.mark.parametrize("revert", [KeyError("w"), lambda whole, tensors: {"same": next(iter(tensors.values()))}])
def test_an_export_fails_if_the_original_names_cannot_be_restored(tmp_path: Path, revert: Any) -> None:
    trained = untrained(run_of(tmp_path, "phi3"))
    with (
        mock.patch("transformers.core_model_loading.revert_weight_conversion", side_effect=revert),
        pytest.raises(UserError, match="the model cannot be saved"),
    ):
        export_model(trained, tmp_path / "exported", ExportOptions())


def test_an_export_refuses_a_config_that_cannot_be_built(tmp_path: Path) -> None:
    trained = untrained(run_of(tmp_path, "phi3"))
    with pytest.raises(UserError, match="the pretrained model cannot be built"):
        export_model(with_config(trained, {"is_encoder_decoder": True}), tmp_path / "exported", ExportOptions())


def test_a_config_beyond_the_limits_of_a_manifest_is_refused(tmp_path: Path) -> None:
    change_config(publish(tmp_path, "phi3"), architectures=["x"] * 2**15)
    with pytest.raises(DataError, match=r"config\.json.*use another model"):
        read_spec(tmp_path)


def test_a_text_part_that_the_whole_model_lacks_is_refused(tmp_path: Path) -> None:
    with (
        mock.patch("model.formats.wrapped_import.names_in_whole", return_value={}),
        pytest.raises(UserError, match="is not in the whole model"),
    ):
        run_of(tmp_path, "phi3")


def test_an_unknown_tensor_that_transformers_would_rename_is_left_out(tmp_path: Path) -> None:
    file = publish(tmp_path / "model", "phi3") / "model.safetensors"
    file.write_bytes(encode_weights(load_file(file) | {"old.LayerNorm.gamma": torch.ones(1)}))
    signed, store = run_of(tmp_path, "phi3")
    assert not other_parts(signed.manifest, store)
