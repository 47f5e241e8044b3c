"""Models give the same results here as in transformers, adapters the same as in peft, and AdamW the same as in torch.

These tests are in one file, since the libraries load slowly. Importing transformers at the top would slow down every
process that only collects tests.
"""

import json
import math
import os
from pathlib import Path
from typing import Any

import pytest
import tokenizers
import torch
from safetensors.torch import load_file, save_file
from tokenizers.processors import TemplateProcessing

from model.data.corpus import iter_files
from model.formats.huggingface import (
    download,
    export_adapters,
    export_huggingface,
    read_chat_template,
    read_config,
    read_tokenizer,
    read_weights,
)
from model.formats.weights import decode_tensors, initialise
from model.lora import MergedWeights, add_adapters, is_adapted
from model.optim import BETAS
from model.tokenizer import END_OF_TEXT, Tokenizer, train_tokenizer
from model.transformer import Transformer
from node.results.trained_model import generate
from protocol.errors import CheckpointError, DataError
from protocol.manifest import Family, ModelSpec
from tests.model.shapes import TEXTS, small_config, small_model
from tests.model.test_optim import optimizer_of

VOCABULARY = 400
SHAPE = {
    "vocab_size": VOCABULARY,
    "hidden_size": 32,
    "intermediate_size": 48,
    "num_hidden_layers": 2,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 64,
    "bos_token_id": None,
    "eos_token_id": 0,
}
LONG_ROPE = {
    "rope_type": "llama3",
    "rope_theta": 500_000.0,
    "factor": 8.0,
    "low_freq_factor": 1.0,
    "high_freq_factor": 4.0,
    "original_max_position_embeddings": 8192,
}
CONFIGS: dict[str, tuple[str, dict[str, Any]]] = {
    "llama": ("LlamaConfig", {"tie_word_embeddings": True}),
    "llama 3.1": ("LlamaConfig", {"rope_parameters": LONG_ROPE}),
    "mistral": ("MistralConfig", {"head_dim": 12, "sliding_window": 64}),
    "qwen2": ("Qwen2Config", {"tie_word_embeddings": True}),
    "qwen3": ("Qwen3Config", {"head_dim": 16}),
}
TOKENS = torch.randint(0, VOCABULARY, (3, 64), generator=torch.Generator().manual_seed(0))


@pytest.fixture(autouse=True)
def _offline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HF_HUB_OFFLINE", "1")


def published(folder: Path, name: str) -> Any:
    """A small random model of transformers, saved in `folder`. All its parameters, also biases and norms, are random."""
    import transformers

    torch.manual_seed(1)
    kind, options = CONFIGS[name]
    model: Any = transformers.AutoModelForCausalLM.from_config(getattr(transformers, kind)(**SHAPE, **options))
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(0.1 * torch.randn_like(parameter))
    model.save_pretrained(folder)
    return model.eval()


def in_transformers(folder: Path, **options: Any) -> Any:
    """The model in a folder, as transformers reads it."""
    from transformers import AutoModelForCausalLM

    return AutoModelForCausalLM.from_pretrained(folder, **options)


def loaded(folder: Path, config: ModelSpec) -> Transformer:
    """The model in a folder, as this project reads it."""
    weights = {name: w.float() for part in read_weights(folder, config) for name, w in decode_tensors(part).items()}
    model = Transformer(config)
    missing, unknown = model.load_state_dict(weights, strict=False)
    assert not missing
    assert not unknown
    return model


def change_config(folder: Path, change: dict[str, Any]) -> None:
    """Replace values in config.json."""
    config = json.loads((folder / "config.json").read_text())
    (folder / "config.json").write_text(json.dumps(config | change))


def difference(ours: Transformer, theirs: Any) -> float:
    """Largest difference between the logits of two models."""
    with torch.no_grad():
        logits = theirs(TOKENS).logits
        assert float(logits.abs().max()) > 0.1
        return float((ours.logits(TOKENS) - logits).abs().max())


@pytest.mark.parametrize("name", list(CONFIGS))
def test_a_published_model_gives_the_same_logits_as_in_transformers(tmp_path: Path, name: str) -> None:
    theirs = published(tmp_path / "theirs", name)
    config = read_config(tmp_path / "theirs")
    ours = loaded(tmp_path / "theirs", config)
    assert difference(ours, theirs) < 1e-4

    export_huggingface(
        tmp_path / "ours",
        config=config,
        weights=ours.state_dict(),
        tokenizer=train_tokenizer(TEXTS, VOCABULARY),
        end_of_text=END_OF_TEXT,
    )
    again = in_transformers(tmp_path / "ours")
    assert type(again) is type(theirs)
    assert getattr(again.config, "sliding_window", None) == (64 if name == "mistral" else None)
    assert difference(ours, again) < 1e-4


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_weights_in_16_bits_and_in_several_files_are_read_exactly(tmp_path: Path, dtype: torch.dtype) -> None:
    published(tmp_path, "qwen3").to(dtype).save_pretrained(tmp_path, max_shard_size="20KB")
    assert len(list(tmp_path.glob("*.safetensors"))) > 1
    save_file({"model.norm.weight": torch.zeros(32)}, tmp_path / "model-left-over.safetensors")
    theirs = in_transformers(tmp_path, dtype=torch.float32)
    assert difference(loaded(tmp_path, read_config(tmp_path)), theirs) < 1e-4


def test_the_context_is_limited_to_one_sliding_window_and_to_what_the_manifest_allows(tmp_path: Path) -> None:
    import transformers

    transformers.MistralConfig(**SHAPE, sliding_window=16).save_pretrained(tmp_path)
    assert read_config(tmp_path).max_sequence_tokens == 16
    transformers.Qwen3Config(**SHAPE | {"max_position_embeddings": 262_144}).save_pretrained(tmp_path)
    assert read_config(tmp_path).max_sequence_tokens == 131_072


def test_numbers_written_as_text_and_null_for_a_default_are_accepted(tmp_path: Path) -> None:
    published(tmp_path, "llama")
    expected = read_config(tmp_path)
    change_config(tmp_path, {"vocab_size": str(VOCABULARY), "head_dim": None, "tie_word_embeddings": 1})
    assert read_config(tmp_path).model_copy(update={"head_size": expected.head_size}) == expected


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        ({"model_type": "gpt2"}, "of type gpt2; use one of llama, mistral, qwen2, qwen3"),
        ({"mlp_bias": True}, "mlp_bias"),
        ({"hidden_act": "gelu"}, "hidden_act"),
        ({"quantization_config": {"quant_method": "gptq"}}, "quantization_config"),
        ({"hidden_size": None}, "no hidden_size"),
        ({"hidden_size": "wide"}, "wrong value .*wide"),
        ({"rope_parameters": {"rope_type": "yarn", "factor": 4.0}}, "rope type yarn"),
        ({"rope_scaling": {"rope_type": "yarn", "factor": 4.0}}, "rope type yarn"),
        ({"rope_parameters": "long"}, "rope type long"),
        ({"rope_parameters": LONG_ROPE | {"high_freq_factor": 2.0}}, "rope type llama3"),
        ({"num_hidden_layers": 3}, r"no weights for model\.layers\.2"),
        ({"num_hidden_layers": 1}, r"does not have \(model\.layers\.1"),
        ({"intermediate_size": 64}, "another shape"),
    ],
)
def test_a_model_that_cannot_be_used_is_refused_in_one_line(
    tmp_path: Path, change: dict[str, Any], problem: str
) -> None:
    published(tmp_path, "llama")
    change_config(tmp_path, change)
    with pytest.raises(DataError, match=problem) as caught:
        list(read_weights(tmp_path, read_config(tmp_path)))
    assert "\n" not in str(caught.value)


def test_a_folder_without_a_model_or_tokenizer_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="use a Hugging Face model that has this file"):
        read_config(tmp_path)
    (tmp_path / "tokenizer_config.json").write_text('{"eos_token": {"content": "</s>"}}')
    with pytest.raises(DataError, match=r"tokenizer\.json is missing"):
        read_tokenizer(tmp_path)
    (tmp_path / "tokenizer_config.json").write_text('{"eos_token": null}')
    with pytest.raises(DataError, match="no eos_token"):
        read_tokenizer(tmp_path)


@pytest.mark.parametrize(
    ("value", "problem"),
    [
        (torch.full((32,), math.nan), "not finite"),
        (torch.ones(32).to(torch.float8_e4m3fn), "has type torch.float8"),
        (torch.ones(32, dtype=torch.int8), "has type torch.int8"),
    ],
)
def test_weights_that_peers_would_refuse_are_refused(tmp_path: Path, value: torch.Tensor, problem: str) -> None:
    published(tmp_path, "llama")
    weights = load_file(tmp_path / "model.safetensors") | {"model.norm.weight": value}
    save_file(weights, tmp_path / "model.safetensors")
    with pytest.raises(DataError, match=problem):
        list(read_weights(tmp_path, read_config(tmp_path)))
    (tmp_path / "model.safetensors").unlink()
    with pytest.raises(DataError, match=r"has no model\*\.safetensors"):
        list(read_weights(tmp_path, read_config(tmp_path)))


def test_a_tokenizer_that_cuts_and_pads_texts_encodes_whole_texts(tmp_path: Path) -> None:
    tokenizer = tokenizers.Tokenizer.from_buffer(train_tokenizer(TEXTS, VOCABULARY))
    expected = tokenizer.encode(TEXTS[0]).ids
    tokenizer.enable_truncation(8)
    tokenizer.enable_padding(length=5000)
    tokenizer.save(str(tmp_path / "tokenizer.json"))
    (tmp_path / "tokenizer_config.json").write_text(json.dumps({"eos_token": END_OF_TEXT}))
    data, end_of_text = read_tokenizer(tmp_path)
    assert Tokenizer(data, end_of_text=end_of_text).encode(TEXTS[0]) == expected


def test_a_failed_download_is_reported_in_one_line(monkeypatch: pytest.MonkeyPatch) -> None:
    class ReadTimeout(Exception):
        """An error of the HTTP library, without a message."""

    def refuse(*_args: object, **_more: object) -> None:
        raise ReadTimeout

    monkeypatch.setattr("huggingface_hub.snapshot_download", refuse)
    with pytest.raises(DataError, match=r"cannot download a/b .*\(ReadTimeout\); try again"):
        download("a/b")


def test_adapters_change_the_model_as_in_peft(tmp_path: Path) -> None:
    import peft

    theirs = published(tmp_path, "qwen2")
    config = read_config(tmp_path)
    ours = loaded(tmp_path, config)
    add_adapters(ours, rank=4)
    initialise(ours, seed=1)
    assert difference(ours, theirs) < 1e-4, "new adapters change nothing"
    before = {name: parameter.clone() for name, parameter in ours.named_parameters()}
    ours.loss(TOKENS).backward()  # type: ignore[no-untyped-call]
    with torch.no_grad():
        for parameter in ours.parameters():
            if parameter.grad is not None:
                parameter.sub_(parameter.grad)
    changed = {name for name, parameter in ours.named_parameters() if not torch.equal(parameter, before[name])}
    assert changed == {name for name in before if name.endswith("lora_B")}

    export_adapters(tmp_path / "adapters", ours)
    adapted = peft.PeftModel.from_pretrained(theirs, tmp_path / "adapters")
    assert difference(ours, adapted) < 1e-4
    merged = Transformer(config)
    merged.load_state_dict(MergedWeights(ours))
    with torch.no_grad():
        assert float((merged.logits(TOKENS) - ours.logits(TOKENS)).abs().max()) < 1e-4


@pytest.mark.parametrize(("bits", "error"), [(16, 0.002), (4, 0.1)])
def test_fixed_weights_with_few_bits_are_used_as_if_they_had_32(tmp_path: Path, bits: int, error: float) -> None:
    published(tmp_path, "qwen2")
    config = read_config(tmp_path)
    original = loaded(tmp_path, config).state_dict()
    model, reference = Transformer(config), Transformer(config)
    weights = {name: weight.bfloat16() if is_adapted(name) else weight for name, weight in original.items()}
    model.load_state_dict(weights, assign=True)
    add_adapters(model, rank=4, fixed_bits=bits)
    found = MergedWeights(model)
    for name in filter(is_adapted, original):
        assert float((found[name] - original[name]).norm() / original[name].norm()) < error
    reference.load_state_dict(found)
    add_adapters(reference, rank=4)
    gradients = []
    for each in (model, reference):
        initialise(each, seed=1)
        each.loss(TOKENS).backward()  # type: ignore[no-untyped-call]
        gradients.append(torch.cat([p.grad.flatten() for p in each.parameters() if p.grad is not None]))
    assert torch.equal(*gradients)


# ---- exported models

DATA = train_tokenizer(TEXTS, 400)


def exported(folder: Path, config: ModelSpec, *, scale: float = 1.0) -> Transformer:
    """Export a small model, whose initial weights are multiplied by `scale` to make attention less uniform."""
    model = small_model(config)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.mul_(scale)
    export_huggingface(folder, config=config, weights=model.state_dict(), tokenizer=DATA, end_of_text=END_OF_TEXT)
    return model


@pytest.mark.parametrize("tie", [True, False])
@pytest.mark.parametrize("num_kv_heads", [1, 2, 4])
@pytest.mark.parametrize(("family", "scale"), [("llama", 5.0), ("qwen3", 2.0)])
def test_logits_and_loss_are_those_of_transformers(
    tmp_path: Path, tie: bool, num_kv_heads: int, family: Family, scale: float
) -> None:
    shape = small_config(vocab_size=400, num_kv_heads=num_kv_heads, tie=tie)
    config = shape.model_copy(update={"family": family, "rope_theta": 500.0, "norm_eps": 1e-3})
    model = exported(tmp_path, config, scale=scale)
    reference, report = in_transformers(tmp_path, output_loading_info=True)
    assert not any(report[kind] for kind in ("missing_keys", "unexpected_keys", "mismatched_keys"))
    assert reference.dtype == torch.float32
    assert difference(model, reference) < 1e-4
    with torch.no_grad():
        loss = reference(TOKENS, labels=TOKENS).loss
        assert float(model.loss(TOKENS)) == pytest.approx(float(loss), abs=1e-5)


def test_a_chat_model_keeps_its_template_and_the_tokens_that_mark_turns(tmp_path: Path) -> None:
    from transformers import AutoTokenizer, PreTrainedTokenizerFast

    config = small_config(vocab_size=410)
    weights = small_model(config).state_dict()
    exported(tmp_path / "plain", small_config(vocab_size=400))
    assert read_chat_template(tmp_path / "plain") == ""
    tokenizer = tokenizers.Tokenizer.from_buffer(DATA)
    tokenizer.add_special_tokens(["<|unused|>", "<|turn|>", "<|begin|>", "<|im_end|>"])
    chat = PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token=END_OF_TEXT, bos_token="<|begin|>")
    template = "{{ bos_token }}{% for each in messages %}<|turn|>{{ each.role }}\n{{ each.content }}{% endfor %}"
    chat.chat_template = {"tool_use": "", "default": template}
    chat.save_pretrained(tmp_path / "chat", save_jinja_files=False)
    template = read_chat_template(tmp_path / "chat")
    data, end = read_tokenizer(tmp_path / "chat")
    export_huggingface(
        tmp_path / "again", config=config, weights=weights, tokenizer=data, end_of_text=end, chat_template=template
    )
    again, messages = AutoTokenizer.from_pretrained(tmp_path / "again"), [{"role": "user", "content": "hi"}]
    text = again.apply_chat_template(messages, tokenize=False)
    assert text == "<|begin|><|turn|>user\nhi"
    assert Tokenizer(data, end_of_text=end).encode(text) == again.encode(text) == chat.encode(text)
    assert again.encode(text)[0] == again.convert_tokens_to_ids("<|begin|>")
    ends = json.loads((tmp_path / "again" / "generation_config.json").read_text())["eos_token_id"]
    assert ends == again.convert_tokens_to_ids([END_OF_TEXT, "<|im_end|>"]), "as published for chat models"
    assert again.pad_token == "<|unused|>"


def test_conversations_become_the_same_text_and_tokens_as_in_transformers(tmp_path: Path) -> None:
    from transformers import PreTrainedTokenizerFast

    tokenizer = tokenizers.Tokenizer.from_buffer(DATA)
    tokenizer.add_special_tokens(["<s>", "<|im_start|>", "<|im_end|>"])
    tokenizer.post_processor = TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 400)])
    chat = PreTrainedTokenizerFast(tokenizer_object=tokenizer, bos_token="<s>", eos_token="<|im_end|>")
    chat.chat_template = """{{ bos_token }}{% for message in messages %}
    {%- generation %}
{{ {"a": "<é>"} | tojson + strftime_now("%%") + "<|im_start|>" + message.role + "\n" + message["content"] + eos_token }}
    {% endgeneration %}
{% endfor %}"""
    chat.save_pretrained(tmp_path / "model")
    messages = [{"role": "user", "content": "Is 1 < 2?"}, {"role": "assistant", "content": "Yes."}]
    (tmp_path / "data").mkdir()
    (tmp_path / "data" / "chats.jsonl").write_text(json.dumps({"messages": messages}))
    (text,) = iter_files(tmp_path / "data", chat_template=read_chat_template(tmp_path / "model"))
    assert text == chat.apply_chat_template(messages, tokenize=False)
    data, end = read_tokenizer(tmp_path / "model")
    assert Tokenizer(data, end_of_text=end).encode(text) == chat.apply_chat_template(messages, return_dict=False)


def test_the_exported_tokenizer_gives_the_same_ids(tmp_path: Path) -> None:
    from transformers import AutoTokenizer

    exported(tmp_path, small_config(vocab_size=400).model_copy(update={"family": "qwen3"}))  # the family of all presets
    theirs, ours = AutoTokenizer.from_pretrained(tmp_path), Tokenizer(DATA)
    assert theirs.eos_token_id == ours.eot_id
    for text in (TEXTS[0], "  naïve 漢字 🙂\t\n x = {}\n", "", " a <|endoftext|> b", "isn't , . ! ÿ"):
        ids = ours.encode(text)
        assert theirs.encode(text, split_special_tokens=True) == ids
        assert theirs(text, split_special_tokens=True)["input_ids"] == ids
        assert theirs.decode(ids, skip_special_tokens=True) == ours.decode(ids)


def test_a_tokenizer_that_begins_texts_with_a_token_is_exported_with_its_own_tokens(tmp_path: Path) -> None:
    from transformers import AutoTokenizer

    tokenizer = tokenizers.SentencePieceBPETokenizer()
    tokenizer.train_from_iterator(TEXTS, vocab_size=300, special_tokens=["<unk>", "<s>", "</s>"], show_progress=False)
    tokenizer.post_processor = TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    config = small_config()
    weights, data = small_model(config).state_dict(), tokenizer.to_str().encode()
    export_huggingface(tmp_path, config=config, weights=weights, tokenizer=data, end_of_text="</s>")
    theirs = AutoTokenizer.from_pretrained(tmp_path)
    assert (theirs.pad_token, theirs.bos_token, theirs.eos_token) == ("<unk>", "<s>", "</s>")
    assert theirs.encode(TEXTS[0]) == Tokenizer(data, end_of_text="</s>").encode(TEXTS[0])


def test_a_padded_batch_gives_the_same_as_its_texts_alone(tmp_path: Path) -> None:
    from transformers import AutoTokenizer

    exported(tmp_path, small_config(vocab_size=400), scale=5.0)
    model = in_transformers(tmp_path)
    tokenizer = AutoTokenizer.from_pretrained(tmp_path)
    assert tokenizer.pad_token_id not in (None, tokenizer.eos_token_id)
    assert tokenizer.pad_token_id == model.config.pad_token_id == model.generation_config.pad_token_id < 400
    texts = ["a", "The 3rd swarm of bees"]
    batch = tokenizer(texts, padding=True, return_tensors="pt")
    continued = model.generate(**batch, max_new_tokens=8, do_sample=False)
    with torch.no_grad():
        logits = model(**batch).logits
        for row, text in enumerate(texts):
            alone = tokenizer(text, return_tensors="pt")
            num_tokens = alone["input_ids"].shape[1]
            assert batch["attention_mask"][row].sum() == num_tokens
            assert float((logits[row, -num_tokens:] - model(**alone).logits[0]).abs().max()) < 1e-4
            answer = model.generate(**alone, max_new_tokens=8, do_sample=False)[0, num_tokens:]
            assert continued[row, -8:].tolist()[: len(answer)] == answer.tolist()


def test_a_tokenizer_of_another_run_is_refused(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="the run's own tokenizer"):
        exported(tmp_path, small_config(vocab_size=300))


def test_a_folder_that_cannot_be_created_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(CheckpointError, match="name another folder"):
        exported(tmp_path / "file" / "below", small_config(vocab_size=400))
    assert os.listdir(tmp_path) == ["file"]


# ---- optimizers


def test_adamw_takes_the_same_steps_as_torch_also_from_a_saved_state() -> None:
    mine, theirs = small_model(), small_model()
    groups = [
        {"params": [parameter for parameter in theirs.parameters() if parameter.ndim == 2], "weight_decay": 0.1},
        {"params": [parameter for parameter in theirs.parameters() if parameter.ndim == 1], "weight_decay": 0.0},
    ]
    optimizer, reference = optimizer_of(mine), torch.optim.AdamW(groups, lr=0.01, betas=BETAS, fused=True)
    for seed in range(4):
        if seed == 2:
            saved, optimizer = optimizer.state_dict(), optimizer_of(mine)
            optimizer.load_state_dict(saved)
        tokens = torch.randint(0, 300, (2, 17), generator=torch.Generator().manual_seed(seed))
        for model, each in ((mine, optimizer), (theirs, reference)):
            model.zero_grad()
            torch.autograd.backward([model.loss(tokens)])
            each.step()
    for one, other in zip(mine.parameters(), theirs.parameters(), strict=True):
        assert torch.equal(one, other)


def test_greedy_generation_gives_the_same_text_as_transformers(tmp_path: Path) -> None:
    model = exported(tmp_path, small_config(vocab_size=400), scale=5.0)
    reference = in_transformers(tmp_path)
    prompt = torch.tensor([[5, 6, 7]])
    settings = {"max_new_tokens": 20, "do_sample": False, "eos_token_id": None, "pad_token_id": 0}
    theirs = reference.generate(prompt, attention_mask=torch.ones_like(prompt), **settings)
    assert theirs[0, 3:].tolist() == list(generate(model, [5, 6, 7], max_tokens=20, temperature=0))
