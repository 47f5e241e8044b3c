"""A fine-tuned model and its exports stop at the token with which its answers were trained."""

from pathlib import Path
from typing import Any

import gguf
import pytest
import torch

from llm_node.results.export import export_model
from llm_node.results.export_options import ExportOptions
from tests.llm_node.results.exports import started
from tests.model.data.chats import CHAT_ML, chat_tokenizer, head_without
from tests.model.formats.reference_models import SHAPE, in_transformers

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("own_end", "eos", "rank", "expected"),
    [
        ("<|im_end|>", "<|endoftext|>", 2, "<|endoftext|>"),
        ("<|im_end|>", "<|im_end|>", 2, "<|endoftext|>"),
        ("<|im_end|>", "<|endoftext|>", 0, "<|im_end|>"),
        ("<end_of_turn>", "<|endoftext|>", 2, "<end_of_turn>"),
    ],
)
def test_template_and_generation_settings_have_the_same_trained_end_token(
    tmp_path: Path, own_end: str, eos: str, rank: int, expected: str
) -> None:
    import transformers

    template = CHAT_ML.replace("<|im_end|>", own_end)
    tokenizer: Any = transformers.PreTrainedTokenizerFast(
        tokenizer_object=chat_tokenizer(), eos_token=eos, chat_template=template
    )
    shape: dict[str, Any] = SHAPE | {"vocab_size": 420, "eos_token_id": tokenizer.eos_token_id}
    model: Any = transformers.AutoModelForCausalLM.from_config(transformers.LlamaConfig(**shape))
    with torch.no_grad():
        model.lm_head.weight.copy_(head_without("<|im_end|>"))
    model.save_pretrained(tmp_path / "base")
    tokenizer.save_pretrained(tmp_path / "base")
    trained = started(tmp_path, model=str(tmp_path / "base"), rank=rank)
    end_id = tokenizer.convert_tokens_to_ids(expected)
    assert end_id in trained.end_ids

    export_model(trained, tmp_path / "export", ExportOptions())
    exported: Any = transformers.AutoTokenizer.from_pretrained(tmp_path / "export")
    messages = [{"role": "user", "content": "a"}, {"role": "assistant", "content": "b"}]
    assert exported.apply_chat_template(messages, tokenize=False).endswith(f"b{expected}\n")
    assert exported.eos_token == "<|endoftext|>"
    assert end_id in torch.tensor(in_transformers(tmp_path / "export").generation_config.eos_token_id)

    export_model(trained, tmp_path / "gguf", ExportOptions(format="gguf"))
    assert expected in gguf.GGUFReader(tmp_path / "gguf" / "model.gguf").fields["tokenizer.chat_template"].contents()
    assert f'PARAMETER stop "{expected}"' in (tmp_path / "gguf" / "Modelfile").read_text()
