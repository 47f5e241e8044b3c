"""`llm-node export`. Uploads go through the real client to a local server, because tests cannot reach the Hub."""

from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file

from llm_node.results.trained_model import load_trained
from node.learners.full_model_learner import FullModelLearner
from node.storage.home import Home, keep_manifest
from protocol.errors import UserError
from protocol.run.signed_manifest import SignedManifest
from tests.llm_node.cli.runner import done, invoke, refused
from tests.llm_node.results.exports import with_template
from tests.llm_node.results.local_hub import TOKEN, LocalHub, local_hub
from tests.node.homes import left_home
from tests.node.runs import Run
from tests.protocol.manifests import CUSTOM
from tests.protocol.samples import ORGANISER

pytestmark = pytest.mark.filterwarnings("ignore:Use 'content=:DeprecationWarning")  # from within huggingface_hub


@pytest.fixture
def command(home: Path, run: Run, learner: FullModelLearner, tmp_path: Path) -> tuple[object, ...]:
    return "export", tmp_path / "model", f"--home={left_home(home, run, learner).root}"


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[LocalHub]:
    with local_hub() as server:
        # The client reads HF_ENDPOINT and the others into these constants when it is imported.
        monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", server.address)
        monkeypatch.setattr("huggingface_hub.constants.HF_TOKEN_PATH", str(tmp_path / "no-token"))
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_DISABLE_XET", True)
        monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", False)
        monkeypatch.setenv("HF_TOKEN", TOKEN)
        yield server


def files(folder: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in folder.glob("[!.]*")}


def test_export_writes_the_model_of_the_named_run(command: tuple[object, ...], home: Path, tmp_path: Path) -> None:
    assert "tiny after round 2" in done(*command, "--run=tiny")
    settings = {"config.json", "generation_config.json", "tokenizer.json", "tokenizer_config.json"}
    assert files(tmp_path / "model").keys() == {"README.md", "train.toml", "model.safetensors", *settings}
    exported = load_file(tmp_path / "model" / "model.safetensors")
    model = load_trained(Home.at(home), None).model
    assert all(torch.equal(exported[name], weight) for name, weight in model.named_parameters())
    done(*command)


def test_another_format_replaces_an_export_only_with_force(command: tuple[object, ...], tmp_path: Path) -> None:
    done(*command)
    assert "--force" in refused(*command, "--format=gguf")
    assert "For Ollama 0.30.11 or later, run: ollama create" in done(
        *command, "--format=gguf", "--quantize=q4_0", "--force"
    )
    assert files(tmp_path / "model").keys() == {"README.md", "train.toml", "Modelfile", "model.gguf"}


def test_export_says_what_is_lost_in_ollama(
    command: tuple[object, ...], home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trained = with_template(load_trained(Home.at(home), None), "{{ messages[-1].content }}")
    monkeypatch.setattr("llm_node.results.trained_model.load_trained", lambda *_, **__: trained)
    monkeypatch.setattr("llm_node.results.export.gguf_architecture", lambda _: SimpleNamespace(name="gemma4"))
    assert "warning: Ollama always uses Gemma 4's own chat format" in done(*command, "--format=gguf")


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        ("--quantize=q8_0", "add --format gguf"),
        ("--format=gguf --quantize=q8_0 --dtype=float16", "leave out one"),
        ("--format=gguf --adapter", "leave out --adapter"),
        ("--adapter", "without --adapter"),
        ("--base=a/b", "leave out --base"),
    ],
)
def test_options_that_do_not_fit_are_refused(
    command: tuple[object, ...], tmp_path: Path, options: str, remedy: str
) -> None:
    assert remedy in refused(*command, *options.split())
    assert not (tmp_path / "model").exists()


@pytest.mark.net
def test_an_export_is_uploaded_only_when_asked(command: tuple[object, ...], hub: LocalHub, tmp_path: Path) -> None:
    done(*command)
    assert hub.files == {}
    exported = files(tmp_path / "model")
    (tmp_path / "model" / "notes.txt").write_text("mine")
    assert f"{hub.address}/me/model" in done(*command, "--push-to-hub=model")
    assert hub.is_private
    assert hub.files == exported


@pytest.mark.net
def test_a_failed_upload_can_be_repeated_unless_the_repository_has_become_public(
    command: tuple[object, ...], hub: LocalHub, tmp_path: Path
) -> None:
    hub.fails_commits = True
    assert "try again" in str(invoke(*command, "--push-to-hub=me/model").exception)
    hub.fails_commits = False
    hub.is_private = False
    assert "add --force" in str(invoke(*command, "--push-to-hub=me/model").exception)
    hub.is_private = True
    done(*command, "--push-to-hub=me/model")
    assert hub.files == files(tmp_path / "model")


@pytest.mark.net
def test_a_model_on_the_hub_is_replaced_only_with_force(
    command: tuple[object, ...], hub: LocalHub, tmp_path: Path
) -> None:
    hub.is_private = False
    hub.files = {"chat_template.jinja": b"old", "notes.txt": b"mine"}
    assert "add --force" in str(invoke(*command, "--push-to-hub=me/model").exception)
    done(*command, "--push-to-hub=me/model", "--force")
    assert hub.files == files(tmp_path / "model") | {"notes.txt": b"mine"}


@pytest.mark.net
@pytest.mark.parametrize(
    ("token", "name", "problem"),
    [
        ("", "me/model", "not logged in"),
        ("hf_wrong", "me/model", "does not accept your token"),
        (TOKEN, "other/model", "may not write there"),
        (TOKEN, "a/b/c", "not a valid name"),
        (TOKEN, "me/offline", "check your connection"),
    ],
)
def test_a_failed_upload_is_one_line_and_keeps_the_export(
    command: tuple[object, ...], hub: LocalHub, monkeypatch: pytest.MonkeyPatch, token: str, name: str, problem: str
) -> None:
    monkeypatch.setenv("HF_TOKEN", token)
    if name == "me/offline":
        monkeypatch.setattr("huggingface_hub.constants.ENDPOINT", "http://127.0.0.1:1")
    error = invoke(*command, f"--push-to-hub={name}").exception
    assert isinstance(error, UserError)
    assert problem in str(error)
    assert "\n" not in str(error)
    assert "model.safetensors" in files(Path(str(command[1])))


def test_the_export_of_a_diverged_custom_model_has_a_warning(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    custom = CUSTOM.model_copy(update={"organiser": ORGANISER.peer_id})
    keep_manifest(Home.at(tmp_path).run(custom.run_id), SignedManifest.sign(custom, ORGANISER))
    monkeypatch.setattr("llm_node.results.custom_export.export_custom", Mock(return_value=(3, True)))
    assert "diverged" in done("export", tmp_path / "model", f"--home={tmp_path}").partition("after round 3")[2]
