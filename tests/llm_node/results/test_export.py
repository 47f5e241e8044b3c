"""An export of a pretrained model differs from its source only in the weights, and other programs can use it."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import gguf
import pytest
import tokenizers
import torch
from safetensors.torch import load_file, save_file

from bootstrap.creation.new_run import make_run, run_data
from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import Sampling, TrainedModel, load_trained
from model.data.tokenizer import Tokenizer
from model.formats.modelfile import without_template_match
from model.formats.pretrained_files import PretrainedFiles
from node.storage.home import Home, load_run
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.run.manifest_file import manifest_from_toml, manifest_to_toml
from tests.bootstrap.creation.requests import request
from tests.llm_node.cli.runner import done, refused
from tests.llm_node.results.exports import started, with_template
from tests.model.architectures.wrapped.families import change_config
from tests.model.formats.fake_hub import COMMIT, NAME, fake_hub
from tests.model.formats.reference_models import DATA, difference, in_transformers, published
from tests.model.shapes import our_decoder
from tests.node.runs import write_corpus

GENERATION = '{"eos_token_id": [0, 7], "do_sample": true, "temperature": 0.6, "top_p": 0.9}'
TEMPLATE = "{% for each in messages %}{{ each.role }}: {{ each.content }}<|endoftext|>{% endfor %}"


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A pretrained model in bf16, with two end tokens and without a chat template."""
    folder = tmp_path_factory.mktemp("private")
    published(folder, "qwen3").to(torch.bfloat16).save_pretrained(folder)
    tokenizer = tokenizers.Tokenizer.from_buffer(DATA)
    tokenizer.post_processor = tokenizers.processors.ByteLevel()  # as in published files; transformers would add one
    tokenizer.save(str(folder / "tokenizer.json"))
    settings = {"eos_token": "<|endoftext|>", "tokenizer_class": "PreTrainedTokenizerFast"}
    (folder / "tokenizer_config.json").write_text(json.dumps(settings))
    (folder / "generation_config.json").write_text(GENERATION)
    (folder / "LICENSE").write_text("Some terms.")
    (folder / "README.md").write_text("---\nlicense: mit\n---\n")
    return folder


@pytest.fixture(scope="module")
def tuned(tmp_path_factory: pytest.TempPathFactory, source: Path) -> TrainedModel:
    return started(tmp_path_factory.mktemp("tuned"), model=str(source), rank=2, noise=0.1)


def changed_files(source: Path, export: Path) -> set[str]:
    names = {path.name for folder in (source, export) for path in folder.glob("[!.]*")}
    both = {name for name in names if (source / name).exists() and (export / name).exists()}
    return names - {name for name in both if (source / name).read_bytes() == (export / name).read_bytes()}


def test_only_the_weights_and_the_card_differ_from_the_source(
    source: Path, tuned: TrainedModel, tmp_path: Path
) -> None:
    export_model(tuned, tmp_path, ExportOptions(dtype="bfloat16"))
    assert changed_files(source, tmp_path) == {"model.safetensors", "README.md", "train.toml"}
    assert "--dtype float32" not in (tmp_path / "README.md").read_text()
    assert {weight.dtype for weight in load_file(tmp_path / "model.safetensors").values()} == {torch.bfloat16}
    assert in_transformers(tmp_path).generation_config.eos_token_id == [0, 7]


def test_the_default_dtype_changes_only_that_setting(source: Path, tuned: TrainedModel, tmp_path: Path) -> None:
    export_model(tuned, tmp_path, ExportOptions())
    assert changed_files(source, tmp_path) == {"model.safetensors", "README.md", "train.toml", "config.json"}
    assert "`vllm serve . --dtype float32`" in (tmp_path / "README.md").read_text()
    before, after = (json.loads((folder / "config.json").read_text()) for folder in (source, tmp_path))
    assert after == before | {"dtype": "float32"}
    assert difference(our_decoder(tuned.model), in_transformers(tmp_path)) < 1e-4


def test_the_template_of_the_run_is_added_if_the_source_has_none(
    source: Path, tuned: TrainedModel, tmp_path: Path
) -> None:
    from transformers import AutoTokenizer

    export_model(with_template(tuned, TEMPLATE), tmp_path, ExportOptions(dtype="bfloat16"))
    assert changed_files(source, tmp_path) == {"model.safetensors", "README.md", "train.toml", "chat_template.jinja"}
    assert AutoTokenizer.from_pretrained(tmp_path).chat_template == TEMPLATE


def test_sampling_stops_at_every_end_token_of_the_source(tuned: TrainedModel, monkeypatch: pytest.MonkeyPatch) -> None:
    assert tuned.end_ids == {0, 7}
    tokens = [*tuned.tokenizer.encode(" yes"), 7, *tuned.tokenizer.encode(" and more")]
    monkeypatch.setattr("llm_node.results.trained_model.generate", lambda *_args, **_more: iter(tokens))
    assert "".join(tuned.sample("a", Sampling(max_tokens=20))) == " yes"


def test_a_gguf_export_keeps_end_tokens_sampling_settings_and_template(tuned: TrainedModel, tmp_path: Path) -> None:
    names = export_model(with_template(tuned, TEMPLATE), tmp_path, ExportOptions(format="gguf"))
    assert names == ["LICENSE", "Modelfile", "README.md", "model.gguf", "train.toml"]
    reader = gguf.GGUFReader(tmp_path / "model.gguf")
    keys = "ggml.eos_token_id", "ggml.eot_token_id", "chat_template"
    assert [reader.fields[f"tokenizer.{key}"].contents() for key in keys] == [0, 7, without_template_match(TEMPLATE)]
    assert {tensor.tensor_type.name for tensor in reader.tensors} == {"F32"}
    assert "PARAMETER temperature 0.6\nPARAMETER top_p 0.9\n" in (tmp_path / "Modelfile").read_text()


@pytest.mark.slow
def test_peft_finds_the_base_of_adapters_on_the_organisers_machine(tuned: TrainedModel, tmp_path: Path) -> None:
    from peft import AutoPeftModelForCausalLM

    export_model(tuned, tmp_path, ExportOptions(adapter=True))
    assert (
        difference(our_decoder(tuned.model), AutoPeftModelForCausalLM.from_pretrained(tmp_path, dtype=torch.float32))
        < 1e-4
    )
    assert "private" not in (tmp_path / "README.md").read_text()


@pytest.mark.parametrize(("adapter", "template"), [(False, ""), (True, TEMPLATE)])
def test_the_code_in_the_model_card_runs(
    tuned: TrainedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, adapter: bool, template: str
) -> None:
    export_model(with_template(tuned, template), tmp_path, ExportOptions(adapter=adapter))
    monkeypatch.chdir(tmp_path)
    printed: list[str] = []
    exec(Path("README.md").read_text().partition("```python")[2].partition("```")[0], {"print": printed.append})
    assert printed[0].startswith("user: Hello!" if template else "Once upon a time")


def test_a_volunteer_names_the_base_of_adapters_if_it_was_a_folder(tuned: TrainedModel, tmp_path: Path) -> None:
    volunteers = replace(tuned, known_base="")
    with pytest.raises(UserError, match="with --base"):
        export_model(volunteers, tmp_path, ExportOptions(adapter=True))
    with pytest.raises(UserError, match="neither a folder nor a name"):
        export_model(volunteers, tmp_path, ExportOptions(adapter=True, base=str(tmp_path / "missing")))
    export_model(volunteers, tmp_path, ExportOptions(adapter=True, base="owner/base"))
    assert json.loads((tmp_path / "adapter_config.json").read_text())["base_model_name_or_path"] == "owner/base"


@pytest.mark.parametrize("base_bits", [16, 4])
def test_adapters_know_their_base_by_its_content(source: Path, tmp_path: Path, base_bits: int) -> None:
    base = Path(shutil.copytree(source, tmp_path / "base"))
    trained = started(tmp_path, model=str(base), rank=2, base_bits=base_bits)
    export_model(trained, tmp_path / "before", ExportOptions(adapter=True), warn=pytest.fail)
    weights = load_file(source / "model.safetensors")
    weights["model.layers.1.mlp.down_proj.weight"][-1] *= -1
    save_file(weights, base / "model.safetensors")
    with pytest.raises(UserError, match=r"no longer has the weights .* --base"):
        export_model(trained, tmp_path / "after", ExportOptions(adapter=True))
    export_model(trained, tmp_path / "after", ExportOptions(adapter=True, base=str(source)), warn=pytest.fail)
    warnings: list[str] = []
    export_model(trained, tmp_path / "named", ExportOptions(adapter=True, base=str(base)), warn=warnings.append)
    assert "has other weights" in warnings[0]


def test_a_finished_export_is_known_by_its_weights(
    tmp_path: Path, source: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    trained = started(tmp_path, model=str(source), rank=2)
    monkeypatch.setattr("protocol.run.control.Control.has_ended", True)
    for _ in range(2):
        export_model(trained, tmp_path / "out", ExportOptions())
    trained.model.get_parameter("model.layers.0.mlp.up_proj.lora_B").data = torch.ones_like(
        trained.model.get_parameter("model.layers.0.mlp.up_proj.lora_B")
    )
    with pytest.raises(UserError, match="earlier finished model"):
        export_model(trained, tmp_path / "out", ExportOptions())


@pytest.fixture(scope="module")
def from_hub(tmp_path_factory: pytest.TempPathFactory, source: Path) -> Home:
    folder = tmp_path_factory.mktemp("from_hub")
    with fake_hub(folder / "cache") as hub:
        hub.files = {path.name: path.read_bytes() for path in source.iterdir()}
        started(folder, model=NAME, rank=2, heldout_tokens=128)
    return Home.at(folder / "home")


def assert_loads_base(folder: Path, revision: str | None) -> None:
    settings = json.loads((folder / "adapter_config.json").read_text())
    assert (settings["base_model_name_or_path"], settings["revision"]) == (NAME, revision)
    argument = f'revision="{revision}"' if revision else "dtype"
    assert f'from_pretrained(\n    "{NAME}",\n    {argument}' in (folder / "README.md").read_text()


def test_a_model_from_the_hub_is_named_as_base_with_its_revision(from_hub: Home, tmp_path: Path) -> None:
    from huggingface_hub import ModelCard

    trained = load_trained(from_hub, None)
    assert manifest_from_toml(manifest_to_toml(trained.manifest)) == trained.manifest
    export_model(trained, tmp_path, ExportOptions(adapter=True), warn=pytest.fail)
    assert_loads_base(tmp_path, COMMIT)
    card: Any = ModelCard.load(tmp_path / "README.md").data
    assert (card.base_model, card.license, card.library_name) == (NAME, "mit", "peft")


@pytest.mark.parametrize("revision", [None, COMMIT])
def test_a_volunteer_gets_only_a_confirmed_revision(from_hub: Home, tmp_path: Path, revision: str | None) -> None:
    home = shutil.copytree(from_hub.root, tmp_path / "home", ignore=shutil.ignore_patterns("organiser"))
    base = f"{NAME}@{revision}" if revision else NAME
    output = done("export", tmp_path / "out", "--adapter", "--base", base, "--home", home)
    assert_loads_base(tmp_path / "out", revision)
    assert ("was not compared" in output) == (revision is None)


@pytest.mark.parametrize(("name", "revision"), [("evil/model", COMMIT), (NAME, "e" * 40)])
def test_known_weights_do_not_confirm_the_origin_that_another_organiser_claims(
    from_hub: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, revision: str
) -> None:
    manifest, folder = load_run(from_hub, None)
    hostile = manifest_from_toml(manifest_to_toml(manifest).replace(NAME, name).replace(COMMIT, revision))
    monkeypatch.setattr("llm_node.results.trained_model.load_run", lambda *_: (hostile, folder))
    with pytest.raises(UserError, match=f"if you trust that model.* add --base {name}@{revision}"):
        export_model(load_trained(from_hub, None), tmp_path, ExportOptions(adapter=True))


def test_a_fine_tune_of_an_export_keeps_its_base(tmp_path: Path, tuned: TrainedModel) -> None:
    export_model(tuned, tmp_path / "first", ExportOptions(base="owner/base"))
    second = started(tmp_path, model=str(tmp_path / "first"), rank=2)
    export_model(second, tmp_path / "second", ExportOptions())
    assert 'base_model: "owner/base"' in (tmp_path / "second" / "README.md").read_text()
    export_model(second, tmp_path / "adapter", ExportOptions(adapter=True))
    assert "base_model:" not in (tmp_path / "adapter" / "README.md").read_text(), "the adapters do not fit that model"


def test_the_organisers_paths_are_not_published(source: Path, tmp_path: Path) -> None:
    folder = Path(shutil.copytree(source, tmp_path / "secret-project"))
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | {"_name_or_path": str(folder)}))
    trained = started(tmp_path, model=str(folder))
    assert trained.known_base == str(folder)
    public = [trained.manifest.canonical(), *(path.read_bytes() for path in (tmp_path / "home" / "prepared").iterdir())]
    assert not any(b"secret-project" in data for data in public)


def test_a_run_from_scratch_claims_neither_base_nor_context_of_the_source(source: Path, tmp_path: Path) -> None:
    export_model(started(tmp_path, model=str(source), from_scratch=True), tmp_path / "out", ExportOptions())
    assert json.loads((tmp_path / "out" / "config.json").read_text())["max_position_embeddings"] == 32
    assert "base_model" not in (tmp_path / "out" / "README.md").read_text()


def with_files(trained: TrainedModel, changes: dict[str, Any]) -> TrainedModel:
    """A copy of the model, whose organiser has added these settings to the published files, or these texts as files."""
    source = trained.pretrained_files
    assert source is not None
    texts = {
        name: content if isinstance(content, str) else json.dumps(source.settings(name) | content)
        for name, content in changes.items()
    }
    return replace(
        trained, pretrained_files=PretrainedFiles({**source.files, **{k: v.encode() for k, v in texts.items()}})
    )


@pytest.mark.parametrize("template", ["", TEMPLATE, TEMPLATE + "{# PLANTED #}"], ids=["none", "plain", "comment"])
@pytest.mark.parametrize(
    "changes",
    [
        {"chat_template.jinja": "PLANTED #}"},
        {"chat_template.jinja": TEMPLATE, "processor_config.json": {"chat_template": "PLANTED"}},
        {"chat_template.json": {"chat_template": {"default": "PLANTED"}}},
        {
            "tokenizer_config.json": {
                "chat_template": [{"name": "default", "template": TEMPLATE}, {"name": "../x", "template": "PLANTED"}]
            }
        },
    ],
)
def test_an_export_has_no_other_template_than_that_of_the_run(
    tuned: TrainedModel, tmp_path: Path, template: str, changes: dict[str, Any]
) -> None:
    from transformers import AutoTokenizer

    names = export_model(with_files(with_template(tuned, template), changes), tmp_path, ExportOptions())
    assert not any(b"PLANTED" in (tmp_path / name).read_bytes().replace(b"{# PLANTED #}", b"") for name in names)
    assert AutoTokenizer.from_pretrained(tmp_path).chat_template == (template or None)


def test_a_template_or_a_tokenizer_that_exceeds_a_limit_is_not_exported(tuned: TrainedModel, tmp_path: Path) -> None:
    with pytest.raises(UserError, match="chat template makes more than"):
        export_model(with_template(tuned, "{{ 'A' * 100000 }}"), tmp_path / "out", ExportOptions())
    only_in_prompts = with_template(tuned, "{% if add_generation_prompt %}{{ 'A' * 100000 }}{% endif %}")
    with pytest.raises(UserError, match="chat template makes more than"):
        export_model(only_in_prompts, tmp_path / "out", ExportOptions(format="gguf"))
    growing = {"normalizer": {"type": "Replace", "pattern": {"String": "x"}, "content": "y" * 60}}
    tokenizer = Tokenizer(json.dumps(json.loads(DATA) | growing).encode())
    added = with_files(tuned, {"added_tokens.json": {f"{number:x>4000}": number for number in range(20)}})
    with pytest.raises(UserError, match="MiB of added tokens"):
        export_model(replace(added, tokenizer=tokenizer), tmp_path / "out", ExportOptions())


@pytest.mark.parametrize("adapter", [False, True])
def test_loading_an_export_reads_no_private_file(tuned: TrainedModel, tmp_path: Path, adapter: bool) -> None:
    from transformers import AutoTokenizer

    private = tmp_path / "secret.txt"
    private.write_text("PASSWORD\n")
    changes = {
        "tokenizer_config.json": {"tokenizer_class": "BertTokenizer", "init_inputs": [str(private)]},
        "tokenizer.json": {"model": {"type": "BPE", "vocab": str(private), "merges": []}},
    }
    warnings: list[str] = []
    out = tmp_path / "out"
    names = export_model(with_files(tuned, changes), out, ExportOptions(adapter=adapter), warn=warnings.append)
    assert not any(b"secret.txt" in (out / name).read_bytes() for name in names)
    assert "PASSWORD" not in AutoTokenizer.from_pretrained(out).get_vocab()
    assert [warning.rpartition(": ")[2] for warning in warnings] == ["init_inputs"]


def test_an_export_has_the_tokenizer_of_the_run_without_unknown_keys(tuned: TrainedModel, tmp_path: Path) -> None:
    document = json.loads(DATA) | {"padding": {"strategy": "BatchLongest", "pad_token": "PLANTED"}}
    document["model"]["PLANTED"] = 1
    data = json.dumps(document).encode()
    pretrained = with_files(tuned, {"tokenizer.json": {"padding": {"strategy": {"Fixed": 10**7}}}})
    for trained in (pretrained, replace(tuned, pretrained_files=None)):
        export_model(replace(trained, tokenizer=Tokenizer(data), tokenizer_json=data), tmp_path, ExportOptions())
        assert json.loads(written := (tmp_path / "tokenizer.json").read_text())["padding"] is None
        assert "PLANTED" not in written


@pytest.mark.parametrize(
    "change",
    [
        {"num_hidden_layers": 1},
        {"num_hidden_layers": 10**9},
        {"head_dim": 8},
        {"hidden_act": "relu"},
        {"rms_norm_eps": 0.01},
        {"is_causal": False},
        {"partial_rotary_factor": 1e9},
    ],
)
def test_the_settings_of_another_model_are_refused(tuned: TrainedModel, tmp_path: Path, change: dict[str, Any]) -> None:
    with pytest.raises(UserError, match=r"config\.json describes another model"):
        export_model(with_files(tuned, {"config.json": change}), tmp_path, ExportOptions())


@pytest.mark.parametrize("options", [ExportOptions(), ExportOptions(format="gguf")])
@pytest.mark.parametrize("template", ["{# \x1b[2J #}", r"{{ '\x9b2J' }}"])
def test_a_template_with_terminal_commands_is_refused(
    tuned: TrainedModel, tmp_path: Path, template: str, options: ExportOptions
) -> None:
    with pytest.raises(UserError, match="has control characters"):
        export_model(with_template(tuned, template), tmp_path, options)


def test_a_named_template_with_terminal_commands_is_refused(tuned: TrainedModel, tmp_path: Path) -> None:
    named = [{"name": "default", "template": TEMPLATE}, {"name": "rag", "template": "\x1b[2J"}]
    trained = with_files(with_template(tuned, TEMPLATE), {"tokenizer_config.json": {"chat_template": named}})
    with pytest.raises(UserError, match="control characters"):
        export_model(trained, tmp_path, ExportOptions())


def test_the_modelfile_has_only_checked_values(tuned: TrainedModel, tmp_path: Path) -> None:
    hostile = with_files(tuned, {"generation_config.json": {"top_k": 10**400, "temperature": -1}})
    export_model(hostile, tmp_path, ExportOptions(format="gguf"))
    assert not {"top_k", "temperature"} & {*(tmp_path / "Modelfile").read_text().split()}


def test_init_says_which_settings_it_drops(source: Path, tmp_path: Path) -> None:
    folder = Path(shutil.copytree(source, tmp_path / "model"))
    change_config(folder, made_with="a tool")
    run_request = request(write_corpus(tmp_path / "corpus"), model=str(folder), overrides={"inner.lora_rank": 2})
    make_run(run_request, BlobStore(tmp_path / "blobs"), data=(data := run_data(run_request)))
    assert "Left out of config.json, because the key or its value is not known: made_with" in data.notes


@pytest.mark.slow
def test_adapters_are_not_uploaded_if_their_base_is_a_folder(
    tuned: TrainedModel, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("llm_node.results.export_check.export_and_check", lambda *_, **__: pytest.fail("not refused"))
    assert tuned.run_folder
    home = f"--home={tuned.run_folder.parents[1]}"
    assert "need a base model there" in refused("export", tmp_path, "--adapter", "--push-to-hub=owner/model", home)
