"""Adapters learn added tokens, go to peft and back, and are trained further."""

import json
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file

from bootstrap.creation.run_length import RunLength
from llm_node.results.evaluation import heldout_questions, starting_model
from llm_node.results.exact_match import score_answers
from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import TrainedModel
from model.architectures.transformer import trained_parameters
from model.training.initial_model import initial_model, mapped_model
from model.training.optimizer import optimizer_for_run
from model.training.recipe import PLAIN_RECIPE
from node.storage.home import blobs_of
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.run.manifest_file import manifest_from_toml, manifest_to_toml
from protocol.run.step_rule import StepConditions, step_settings
from tests.bootstrap.creation.prepared import write_records
from tests.llm_node.results.exports import checked, started
from tests.model.architectures.wrapped.families import TOKENS, load, publish, their_loss, trials_in_this_process
from tests.node.learners.learners import batches_of

pytestmark = pytest.mark.slow

LABELS = {"red": "<warm>", "blue": "<cold>"}
PROMPT = [5, 300, 9, 301, 7]


@pytest.fixture(autouse=True)
def _quick_trials() -> Iterator[None]:
    with trials_in_this_process():
        yield


def with_added_tokens(folder: Path, family: str, *, is_tied: bool) -> str:
    """A base whose tokens 300 to 302 were added as users do it, the first as a special token. The data never has the last one."""
    import transformers

    publish(folder, family, tie_word_embeddings=is_tied)
    tokenizer = transformers.AutoTokenizer.from_pretrained(folder)
    assert len(tokenizer) == 300
    special, plain = LABELS.values()
    tokenizer.add_tokens([special], special_tokens=True)
    tokenizer.add_tokens([plain, "<unused>"])
    tokenizer.save_pretrained(folder)
    model = load(folder)
    for size in (300, len(tokenizer)):
        model.resize_token_embeddings(size)
    model.to(torch.bfloat16).save_pretrained(folder)
    return str(folder)


def labelled_run(folder: Path, model: str, **changes: Any) -> TrainedModel:
    rows = [
        {"prompt": f"{number} {colour}", "completion": label}
        for number in range(60)
        for colour, label in LABELS.items()
    ]
    folder.mkdir(exist_ok=True)
    return started(folder, model=model, data=[str(write_records(folder / "labels.jsonl", rows))], **changes)


def store_of(trained: TrainedModel) -> BlobStore:
    assert trained.run_folder
    return blobs_of(trained.run_folder)


def logits_of(model: Any) -> torch.Tensor:
    with torch.no_grad():
        found: torch.Tensor = model(torch.tensor([PROMPT])).logits[0, -1]
    return found


def in_peft(base: str, adapters: Path) -> Any:
    import peft

    return peft.PeftModel.from_pretrained(load(Path(base)), adapters, is_trainable=True)


@pytest.mark.parametrize(("family", "is_tied"), [("qwen2", True), ("qwen2", False), ("gemma3", True), ("phi", False)])
def test_every_export_has_the_rows_of_added_tokens(tmp_path: Path, family: str, is_tied: bool) -> None:
    base = with_added_tokens(tmp_path / "base", family, is_tied=is_tied)
    trained = labelled_run(tmp_path, base, rank=2, noise=0.05)
    manifest = trained.manifest
    assert manifest.inner.trained_tokens == [300, 301]
    assert manifest_from_toml(manifest_to_toml(manifest)) == manifest
    expected = trained.model.reader(8)(PROMPT)
    exports: dict[str, dict[str, Any]] = {"merged": {}, "adapters": {"adapter": True}, "gguf": {"format": "gguf"}}
    for name, options in exports.items():
        if name != "gguf" or family != "phi":
            check = checked(trained, tmp_path / name, **options)
            torch.testing.assert_close(check.exported.model.reader(8)(PROMPT), expected, atol=1e-4, rtol=1e-4)
    theirs = in_peft(base, tmp_path / "adapters")
    for model in (theirs, load(tmp_path / "merged")):
        torch.testing.assert_close(logits_of(model), expected, atol=1e-4, rtol=1e-4)

    ours = initial_model(manifest, None, store_of(trained))
    ours.load_state_dict(trained.model.state_dict())
    assert sum(map(torch.numel, trained_parameters(ours).values())) <= manifest.num_trained
    tokens = torch.cat([TOKENS[:1, :8] % 300, torch.tensor([PROMPT])], dim=1)
    torch.autograd.backward([ours.loss(tokens), their_loss(theirs, tokens)])
    for ending, their_ending in (("lora_rows.delta", "delta.default"), ("lora_B", "lora_B.default.weight")):
        gradients = [
            sorted(
                float(torch.linalg.vector_norm(weight.grad))
                for name, weight in model.named_parameters()
                if name.endswith(end)
            )
            for model, end in ((ours, ending), (theirs, their_ending))
        ]
        assert gradients[0] == pytest.approx(gradients[1], rel=1e-3)
        assert min(gradients[0]) > 0


def test_added_tokens_are_learnt(tmp_path: Path) -> None:
    base = with_added_tokens(tmp_path / "base", "qwen2", is_tied=False)
    trained = labelled_run(tmp_path, base, rank=4, settings={"inner.lr": 0.02, "inner.step_sequences": 8})
    manifest = trained.manifest
    store = store_of(trained)
    model = initial_model(manifest, None, store)
    optimizer = optimizer_for_run(model, manifest.inner, PLAIN_RECIPE)
    batches = batches_of(manifest, store)
    for schedule in torch.linspace(1, 0, 80).tolist():
        model.zero_grad()
        torch.autograd.backward(model.loss(batches.next(8)))
        optimizer.update(step_settings(manifest, StepConditions(schedule=schedule)), torch.tensor(torch.nan))
    learnt = replace(trained, model=mapped_model(manifest, store, trained_parameters(model)))
    score = score_answers(learnt, heldout_questions(trained, store))
    assert len(score.classes) == 2
    assert not score.wrong


@pytest.fixture(scope="module")
def first(tmp_path_factory: pytest.TempPathFactory) -> tuple[TrainedModel, Path]:
    """A run, and the folder that has its `base` and its exported `adapters`."""
    folder = tmp_path_factory.mktemp("first")
    trained = labelled_run(folder, with_added_tokens(folder / "base", "qwen2", is_tied=True), rank=2, noise=0.05)
    export_model(trained, folder / "adapters", ExportOptions(adapter=True))
    return trained, folder


@pytest.mark.parametrize("settings", [{}, {"inner.lora_rank": 4}])
def test_adapters_are_trained_further_on_their_own_base(
    first: tuple[TrainedModel, Path], tmp_path: Path, settings: dict[str, int]
) -> None:
    trained, folder = first
    second = started(tmp_path, model=str(folder / "adapters"), rank=None, settings=settings)
    assert second.manifest.inner.lora_rank == settings.get("inner.lora_rank", 2)
    assert second.manifest.initial_state.files == trained.manifest.initial_state.files
    assert second.manifest.tokenizer.chat_template == trained.manifest.tokenizer.chat_template
    for model in (second, starting_model(second, store_of(second))):
        torch.testing.assert_close(model.model.reader(8)(PROMPT), trained.model.reader(8)(PROMPT), atol=1e-5, rtol=1e-5)
    assert all(weight.norm(dim=1).all() for name, weight in second.model.named_parameters() if "lora_A" in name)
    export_model(second, tmp_path / "out", ExportOptions(adapter=True), warn=pytest.fail)
    assert json.loads((tmp_path / "out" / "adapter_config.json").read_text())["base_model_name_or_path"] == str(
        folder / "base"
    )


@pytest.mark.parametrize(
    ("family", "options"), [("qwen2", {"trainable_token_indices": [301, 300]}), ("gemma3", {"use_rslora": True})]
)
def test_the_adapters_of_peft_are_trained_further(tmp_path: Path, family: str, options: dict[str, Any]) -> None:
    import peft

    base = with_added_tokens(tmp_path / "base", family, is_tied=True)
    config = peft.LoraConfig(r=4, lora_alpha=3, target_modules=r"(?!.*vision).*[qv]_proj", **options)
    theirs: Any = peft.get_peft_model(load(Path(base)), config)
    with torch.no_grad():
        for weight in trained_parameters(theirs).values():
            weight.normal_(std=0.2, generator=torch.Generator().manual_seed(0))
    theirs.save_pretrained(tmp_path / "adapters")
    ours = started(tmp_path, model=str(tmp_path / "adapters"), rank=None).model
    torch.testing.assert_close(ours.reader(8)(PROMPT), logits_of(theirs.eval()), atol=1e-4, rtol=1e-4)


@pytest.mark.parametrize(
    ("settings", "request_changes", "problem"),
    [
        ({"use_dora": True}, {}, "use_dora is missing or not supported"),
        ({"base_model_name_or_path": "/moved/away"}, {}, "is not there; put the folder"),
        ({"r": 3}, {}, "does not fit"),
        ({"trainable_token_indices": None}, {}, "no adapter of this model"),
        ({}, {"rank": 1}, "cannot shrink"),
        ({}, {"base_bits": 4}, "in 16 bits"),
        ({}, {"from_scratch": True}, "--from-scratch"),
    ],
)
def test_adapters_that_cannot_be_continued_are_refused(
    first: tuple[TrainedModel, Path],
    tmp_path: Path,
    settings: dict[str, Any],
    request_changes: dict[str, Any],
    problem: str,
) -> None:
    file = shutil.copytree(first[1] / "adapters", tmp_path / "adapters") / "adapter_config.json"
    file.write_text(json.dumps(json.loads(file.read_text()) | settings))
    changes: dict[str, Any] = {"rank": None, **request_changes}
    with pytest.raises(UserError, match=problem):
        started(tmp_path, model=str(file.parent), **changes)


def test_adapters_are_not_trained_further_on_other_weights(first: tuple[TrainedModel, Path], tmp_path: Path) -> None:
    base = shutil.copytree(first[1] / "base", tmp_path / "base")
    export_model(first[0], tmp_path / "adapters", ExportOptions(adapter=True, base=str(base)))
    weights = load_file(base / "model.safetensors")
    weights["model.layers.0.mlp.up_proj.weight"][0] *= -1
    save_file(weights, base / "model.safetensors")
    with pytest.raises(UserError, match="has other weights than those"):
        started(tmp_path, model=str(tmp_path / "adapters"), rank=None)


def test_a_longer_run_that_continues_adapters_holds_out_the_same_rows(
    first: tuple[TrainedModel, Path], tmp_path: Path
) -> None:
    rows = [{"prompt": f"Item {number}", "completion": "Fine."} for number in range(800)]
    options: dict[str, Any] = {"data": [str(write_records(tmp_path / "items.jsonl", rows))], "heldout_tokens": 0}
    options["settings"] = {"inner.sequence_tokens": 64}
    short = started(tmp_path / "short", model=str(first[1] / "base"), rank=2, length=RunLength(epochs=1), **options)
    export_model(short, tmp_path / "adapters", ExportOptions(adapter=True))
    anew, continued = (
        started(tmp_path / f"from-{model.name}", model=str(model), rank=2, length=RunLength(epochs=6), **options)
        for model in (first[1] / "base", tmp_path / "adapters")
    )
    assert anew.manifest.data.heldout_tokens > short.manifest.data.heldout_tokens
    assert continued.manifest.data.heldout == short.manifest.data.heldout


def test_adapters_with_tokens_that_their_base_lacks_are_refused(
    first: tuple[TrainedModel, Path], tmp_path: Path
) -> None:
    import transformers

    adapters = shutil.copytree(first[1] / "adapters", tmp_path / "adapters")
    tokenizer = transformers.AutoTokenizer.from_pretrained(adapters)
    tokenizer.add_special_tokens({"pad_token": "!"})  # the base has this one in its vocabulary
    tokenizer.add_tokens(["<new>"])
    tokenizer.save_pretrained(adapters)
    with pytest.raises(UserError, match="added token <new>, which its base lacks"):
        started(tmp_path, model=str(adapters), rank=None)
