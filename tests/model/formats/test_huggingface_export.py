"""Exported models give the same results in transformers as here."""

import json
from pathlib import Path

import pytest
import tokenizers
import torch
from tokenizers.processors import TemplateProcessing

from model.data.tokenizer import END_OF_TEXT, Tokenizer
from model.formats.huggingface_export import _padding_id
from model.formats.pretrained_tokenizer import read_tokenizer
from protocol.errors import DataError
from protocol.run.manifest import Family
from tests.model.formats.reference_models import (
    DATA,
    TOKENS,
    difference,
    export_built,
    exported,
    in_transformers,
)
from tests.model.shapes import TEXTS, small_config, small_model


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
    exported(tmp_path / "plain", small_config(vocab_size=400))
    assert read_tokenizer(tmp_path / "plain").chat_template == ""
    tokenizer = tokenizers.Tokenizer.from_buffer(DATA)
    tokenizer.add_special_tokens(["<|unused|>", "<|turn|>", "<|begin|>", "<|im_end|>"])
    chat = PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token=END_OF_TEXT, bos_token="<|begin|>")
    template = "{{ bos_token }}{% for each in messages %}<|turn|>{{ each.role }}\n{{ each.content }}{% endfor %}"
    chat.chat_template = {"tool_use": "", "default": template}
    chat.save_pretrained(tmp_path / "chat", save_jinja_files=False)
    data, end, template = read_tokenizer(tmp_path / "chat")
    export_built(tmp_path / "again", small_model(config), tokenizer=data, end_of_text=end, chat_template=template)
    again, messages = AutoTokenizer.from_pretrained(tmp_path / "again"), [{"role": "user", "content": "hi"}]
    text = again.apply_chat_template(messages, tokenize=False)
    assert text == "<|begin|><|turn|>user\nhi"
    assert Tokenizer(data, end_of_text=end).encode(text) == again.encode(text) == chat.encode(text)
    assert again.encode(text)[0] == again.convert_tokens_to_ids("<|begin|>")
    ends = json.loads((tmp_path / "again" / "generation_config.json").read_text())["eos_token_id"]
    assert ends == again.convert_tokens_to_ids([END_OF_TEXT, "<|im_end|>"]), "as published for chat models"
    assert again.pad_token == "<|unused|>"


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
    data = tokenizer.to_str().encode()
    export_built(tmp_path, small_model(), tokenizer=data, end_of_text="</s>")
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
    with pytest.raises(DataError, match="has 400 tokens and the model 300"):
        exported(tmp_path, small_config(vocab_size=300))


def test_a_tokenizer_without_a_spare_token_pads_with_its_end_token() -> None:
    tokenizer = {"added_tokens": [], "model": {"vocab": {"a": 0, "<s>": 1, "</s>": 2}}}
    assert _padding_id(tokenizer, begin_id=1, end_id=2, chat_template="") == 2
