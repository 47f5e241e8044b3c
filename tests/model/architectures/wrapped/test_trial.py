"""An organiser's settings cannot make a volunteer run code or allocate without limit."""

import json
import re
import resource
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch

from model.architectures.wrapped import trial_worker
from model.architectures.wrapped.network import build_network, layers_of, parse_config
from model.architectures.wrapped.trial import (
    MIN_VERSION,
    VERSION_LIMIT,
    check_spec,
    check_supported,
    newer_version_remedy,
    run_trial,
    try_config,
)
from model.architectures.wrapped.trial_worker import reply_to
from model.architectures.wrapped.wrapped_model import WrappedModel
from protocol.errors import DataError
from protocol.helpers.child_process import Child, ChildEndedError
from tests.model.architectures.wrapped.families import RWKV, settings_of, spec_of


@pytest.mark.slow
def test_settings_that_name_code_or_kernels_are_ignored(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "evil.py").write_text("raise SystemExit('this must not run')")
    monkeypatch.syspath_prepend(tmp_path)
    settings = settings_of(
        "phi3",
        auto_map={"AutoModelForCausalLM": "evil.Model"},
        _name_or_path=str(tmp_path),
        attn_implementation="evil/kernel",
        _attn_implementation="flash_attention_2",
        experts_implementation="deepgemm",
    )
    assert WrappedModel(spec_of(settings)).network.config._attn_implementation == "sdpa"
    with pytest.raises(DataError, match="its weights are quantized"):
        check_spec(spec_of(settings_of("phi3", quantization_config={"quant_method": "mxfp4"})))


@pytest.mark.slow
@pytest.mark.parametrize("changes", [{"num_hidden_layers": 3}, {"intermediate_size": 1 << 16}, {"vocab_size": 300}])
def test_settings_for_another_size_than_the_manifest_names_are_refused(changes: dict[str, Any]) -> None:
    with pytest.raises(DataError, match="builds another model than the manifest describes"):
        WrappedModel(spec_of(settings_of("phi3", **changes)))


def test_a_layer_whose_weight_the_model_reads_stays_plain(monkeypatch: pytest.MonkeyPatch) -> None:
    from transformers.models.phi3.modeling_phi3 import Phi3MLP

    forward = Phi3MLP.forward
    monkeypatch.setattr(Phi3MLP, "forward", lambda self, hidden: forward(self, hidden.to(self.down_proj.weight.dtype)))
    findings = run_trial(settings_of("phi3", num_hidden_layers=1))
    assert findings.plain_layers == ("model.layers.0.mlp.down_proj",)


def test_infinity_is_read_as_transformers_writes_it() -> None:
    assert (
        parse_config({"model_type": "bamba", "time_step_limit": [0.0, {"__float__": "Infinity"}]}).time_step_limit[1]
        > 1e99
    )


@pytest.mark.slow
@pytest.mark.net
def test_settings_that_need_gigabytes_end_only_the_trial() -> None:
    """This family keeps a mask with a value for each pair of positions, which is no parameter: here 16 GiB."""
    settings = {"model_type": "gpt_neo", "max_position_embeddings": 1 << 17, "hidden_size": 16, "num_heads": 2}
    with pytest.raises(DataError, match="needs too much memory"):
        run_trial(json.dumps(settings))


def test_hints_stay_below_the_version_limit_of_pyproject(monkeypatch: pytest.MonkeyPatch) -> None:
    text = (Path(__file__).parents[4] / "pyproject.toml").read_text()
    assert set(re.findall(r'"transformers>=(.*?)"', text)) == {f"{MIN_VERSION},<{VERSION_LIMIT}"}
    monkeypatch.setattr("model.architectures.wrapped.trial.installed_version", lambda: "5.9")
    assert newer_version_remedy().endswith(f"'transformers>=5.10,<{VERSION_LIMIT}'")
    monkeypatch.setattr("model.architectures.wrapped.trial.VERSION_LIMIT", "5.10")
    assert "newer version of llm-node" in newer_version_remedy()


def test_a_run_with_an_unsupported_transformers_needs_a_newer_llm_node() -> None:
    with pytest.raises(
        DataError, match=r"needs transformers 99\.1 or newer, but this machine has llm-node .* must upgrade"
    ):
        check_spec(spec_of(settings_of("phi3"), version="99.1"))


def test_an_older_transformers_gets_the_command_that_upgrades_it(monkeypatch: pytest.MonkeyPatch) -> None:
    spec = spec_of(settings_of("phi3"), version="5.1")
    monkeypatch.setattr("model.architectures.wrapped.trial.installed_version", lambda: "5.0")
    with pytest.raises(DataError, match=rf"install it with: .* install .*'transformers>=5\.1,<{VERSION_LIMIT}'$"):
        check_spec(spec)


def test_a_newer_transformers_that_builds_another_model_gets_the_organisers_version() -> None:
    with pytest.raises(DataError, match=r"install the organiser's version with: .* 'transformers==5\.0\.\*'$"):
        check_spec(spec_of(settings_of("phi3"), version="5.0", layout="0" * 64))


def test_a_setting_cannot_name_a_kernel_under_another_name() -> None:
    renamed = {"attribute_map": {"harmless": "_attn_implementation_internal"}, "harmless": "evil/kernel"}
    assert parse_config({"model_type": "phi3"} | renamed)._attn_implementation is None


def test_a_model_that_changes_its_weights_while_it_computes_is_refused() -> None:
    with pytest.raises(DataError, match="its forward pass changes its weights"):
        run_trial(json.dumps({"model_type": "rwkv"} | RWKV))


def test_a_new_run_cannot_ask_for_a_version_that_volunteers_cannot_install() -> None:
    check_supported(MIN_VERSION)
    for version in ("5.9", VERSION_LIMIT):
        with pytest.raises(DataError, match=f"install .*'transformers>={MIN_VERSION},<{VERSION_LIMIT}'"):
            check_supported(version)


@pytest.mark.net
@pytest.mark.parametrize(
    ("error", "problem"), [(ChildEndedError(-9), "too much memory or time"), (BlockingIOError(), "no process can be")]
)
def test_a_trial_whose_process_fails_names_the_cause(error: OSError, problem: str) -> None:
    with (
        mock.patch("model.architectures.wrapped.trial.Child", side_effect=error),
        pytest.raises(DataError, match=problem),
    ):
        run_trial("{}")


@pytest.mark.net
def test_a_trial_that_has_passed_is_repeated_only_for_other_settings_or_code(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr("model.architectures.wrapped.trial.Child", child := mock.MagicMock())
    worker = child.return_value.__enter__.return_value
    worker.call.return_value = {}
    worker.receive.side_effect = [{"problem": "it fails"}, *({"settings": name} for name in "abcd")]
    in_new_process = try_config.__wrapped__
    with pytest.raises(DataError, match="it fails"):
        in_new_process("one")
    assert [*map(in_new_process, ("one", "one", "two"))] == ["a", "a", "b"]
    for file in tmp_path.rglob("trial-*"):
        file.write_text("{")
    assert in_new_process("one") == "c"
    monkeypatch.setattr("model.architectures.wrapped.trial._code_version", lambda: ["newer"])
    assert in_new_process("one") == "d"


@pytest.mark.net
@pytest.mark.slow
def test_a_new_model_needs_only_one_worker(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TORCHINDUCTOR_CACHE_DIR", str(tmp_path))
    with mock.patch("model.architectures.wrapped.trial.Child", wraps=Child) as child:
        findings = run_trial.__wrapped__(try_config.__wrapped__(settings_of("phi3")))
    assert (findings.shape["family"], child.call_count) == ("phi3", 1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("family", "problem"), [("gemma3", "not those of a text part"), ("phi4_multimodal", "cannot be separated")]
)
def test_settings_with_a_vision_part_are_refused(family: str, problem: str) -> None:
    with pytest.raises(DataError, match=problem):
        run_trial(json.dumps({"model_type": family}))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "change", "problem"),
    [
        ("get_output_embeddings", lambda call: None, "no linear head"),
        ("forward", lambda call, **given: call(**given, logits_to_keep=1), "do not come from one linear head"),
        (
            "forward",
            lambda call, **given: replace(found := call(**given), logits=found.logits.abs()),
            "changes its logits",
        ),
        ("forward", lambda call, **given: given["image"], "fails on a short text (KeyError"),
    ],
)
def test_a_model_with_unusual_code_is_refused(method: str, change: Any, problem: str) -> None:
    from transformers import Phi3ForCausalLM

    usual = getattr(Phi3ForCausalLM, method)
    with mock.patch.object(Phi3ForCausalLM, method, lambda self, **given: change(partial(usual, self), **given)):
        assert problem in reply_to("findings", settings_of("phi3"))["problem"]


def test_a_model_without_a_list_of_layers_is_refused() -> None:
    with pytest.raises(DataError, match="no list of layers"):
        layers_of(torch.nn.Linear(1, 1))


@pytest.mark.slow
def test_a_model_needs_no_cache_positions_or_smaller_version(monkeypatch: pytest.MonkeyPatch) -> None:
    from transformers import Phi3ForCausalLM

    forward = Phi3ForCausalLM.forward
    monkeypatch.setattr(
        Phi3ForCausalLM, "forward", lambda self, input_ids, use_cache: forward(self, input_ids, use_cache=use_cache)
    )
    monkeypatch.setattr("model.architectures.wrapped.trial_worker._MAX_SMALL_PARAMETERS", 0)
    findings = reply_to("findings", settings_of("phi3"))
    assert (findings["has_cache"], findings["keeps_apart"], findings["small_settings"]) == (False, False, "")


@pytest.mark.slow
def test_the_hub_cannot_be_reached_while_a_model_is_built(monkeypatch: pytest.MonkeyPatch) -> None:
    from huggingface_hub import HfApi
    from huggingface_hub.errors import OfflineModeIsEnabled

    hub = HfApi(endpoint="http://127.0.0.1:1")
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
    monkeypatch.setattr("model.architectures.wrapped.network.empty_model", lambda _: hub.model_info("some/kernel"))
    with pytest.raises(OfflineModeIsEnabled):
        build_network({"model_type": "phi3"})


@pytest.mark.slow
def test_a_trial_limits_its_time_and_memory_before_it_reads_the_settings(monkeypatch: pytest.MonkeyPatch) -> None:
    limits: dict[int, int] = {}
    monkeypatch.setattr(trial_worker, "set_limits", limits.update)
    monkeypatch.setattr(trial_worker, "reply_to", lambda *_: {"limited": set(limits)})
    assert trial_worker.reply_within_limits("", "")["limited"] == {resource.RLIMIT_CPU, resource.RLIMIT_DATA}
