"""`llm-node init --weights`, and the commands that do not fit a custom run."""

from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from torch import Tensor

from node.storage.home import Home, keep_manifest
from protocol.identity import Identity
from protocol.run.manifest import Manifest
from protocol.run.manifest_file import manifest_from_toml
from protocol.run.signed_manifest import SignedManifest
from tests.llm_node.cli.runner import done, refused

INIT = "init", "--weights=weights.safetensors"


@pytest.fixture(autouse=True)
def _folder_with_weights(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("LLM_NODE_HOME", str(tmp_path / "home"))
    save_file({"weight": torch.ones(2, 3, dtype=torch.bfloat16), "count": torch.tensor(1)}, "weights.safetensors")


def made(*options: str) -> Manifest:
    done(*INIT, "--force", *options)
    return manifest_from_toml(Path("run.toml").read_text())


def test_a_run_has_the_float_tensors_of_the_file_and_the_given_unit_and_length() -> None:
    manifest = made("--unit=images", "--samples=2k")
    assert (manifest.num_trained, manifest.unit, manifest.sync.total_tokens) == (6, "images", 2000)
    assert made("--days=1", "--set=sync.planned_round_s=864").sync.total_s == 86_400


@pytest.mark.parametrize(
    ("content", "problem"),
    [
        (None, "cannot read"),
        (b"", "is not a safetensors file"),
        (b"PK\3\4 a file of torch.save", "is not a safetensors file"),
        ({"count": torch.tensor(1)}, "has no float tensors"),
        ({"mask": torch.tensor([-torch.inf])}, "mask in weights.safetensors has values that are not finite"),
    ],
)
def test_an_unusable_file_is_refused(content: bytes | dict[str, Tensor] | None, problem: str) -> None:
    path = Path("weights.safetensors")
    path.unlink()
    if isinstance(content, bytes):
        path.write_bytes(content)
    elif content is not None:
        save_file(content, path)
    assert problem in refused(*INIT)
    assert not Path("run.toml").exists()


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ([*INIT, "--model=1m"], "--model cannot be used with --weights"),
        (["init", "--no-loss"], "cannot be used without --weights"),
        ([*INIT, "--epochs=2"], "use --samples or --days"),
        ([*INIT, "--set=inner.lr=0.1"], "choose a field of sync"),
        ([*INIT, "--set=sync.planned_round_s=0"], "round_s"),
        ([*INIT, "--unit=<b>"], "unit"),
        ([*INIT, "--no-loss", "--open"], "cannot be open, because its scripts measure no loss"),
    ],
)
def test_options_that_do_not_fit_are_refused(arguments: list[str], problem: str) -> None:
    assert problem in refused(*arguments)


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (["invite", "--public"], "measure no loss"),
        (["generate", "hello"], "llm_node.Swarm"),
        (["evaluate"], "llm_node.Swarm"),
        (["export", "folder", "--format=gguf"], "is exported as a state dict"),
        (["export", "folder", "--push-to-hub=me/model"], "is exported as a state dict"),
        (["export", "folder"], "has no checkpoint"),
    ],
)
def test_a_command_that_does_not_fit_a_run_without_a_loss_says_why(arguments: list[str], problem: str) -> None:
    manifest = made("--no-loss")
    home = Home.at(None)
    keep_manifest(home.run(manifest.run_id), SignedManifest.sign(manifest, Identity.load_or_create(home.identity)))
    assert problem in refused(*arguments)
