"""Pre-trains a small chat model with transformers, and saves it in bf16, as pretrained models are.

Random weights would hide faults: their loss hardly changes if they are rounded, quantized or replaced.
"""

import hashlib
import random
import tempfile
from pathlib import Path
from typing import Any

import tokenizers
import torch

from tests.delivery.tasks import Conversation, pretraining_conversations

FAMILIES = {"decoder": "llama", "wrapped": "granite"}
NUM_LAYERS = 2
_SETTINGS = {
    "hidden_size": 128,
    "intermediate_size": 256,
    "num_attention_heads": 4,
    "num_key_value_heads": 2,
    "max_position_embeddings": 128,
    "initializer_range": 0.04,
    "bos_token_id": 0,
    "eos_token_id": 0,
    "pad_token_id": 0,
}
_END = "<|endoftext|>"
_TEMPLATE = (
    "{% for message in messages %}{{ '<|' + message['role'] + '|>' + message['content'] + '<|endoftext|>' }}"
    "{% endfor %}{% if add_generation_prompt %}{{ '<|assistant|>' }}{% endif %}"
)
_NUM_STEPS = 400
_BATCH_SIZE = 24


def small_base(kind: str, cache: Path, *, num_layers: int) -> Path:
    """The folder of the model for a key of FAMILIES. It is trained again if this file or the data has changed."""
    conversations = pretraining_conversations()
    digest = hashlib.sha256(Path(__file__).read_bytes() + repr(conversations).encode()).hexdigest()
    folder = cache / f"{kind}-{num_layers}-{digest[:8]}"
    if not folder.exists():
        cache.mkdir(parents=True, exist_ok=True)
        unfinished = Path(tempfile.mkdtemp(dir=cache))
        tokenizer = _train_tokenizer(conversations)
        tokenizer.save_pretrained(unfinished)
        with torch.random.fork_rng():
            model = _train_model(FAMILIES[kind], tokenizer, conversations, num_layers=num_layers)
        _add_outliers(model)
        model.bfloat16().save_pretrained(unfinished)
        unfinished.rename(folder)
    return folder


def _train_tokenizer(conversations: list[Conversation]) -> Any:
    from transformers import PreTrainedTokenizerFast

    bpe = tokenizers.ByteLevelBPETokenizer()
    texts = [message["content"] for messages in conversations for message in messages]
    bpe.train_from_iterator(texts, special_tokens=[_END, "<|user|>", "<|assistant|>"], show_progress=False)
    trained = tokenizers.Tokenizer.from_str(bpe.to_str())
    return PreTrainedTokenizerFast(tokenizer_object=trained, eos_token=_END, pad_token=_END, chat_template=_TEMPLATE)


def _train_model(family: str, tokenizer: Any, conversations: list[Conversation], *, num_layers: int) -> Any:
    from transformers import AutoConfig, AutoModelForCausalLM, get_linear_schedule_with_warmup

    torch.manual_seed(0)
    source = random.Random(0)
    extra = {"attention_multiplier": 0.125} if family == "granite" else {}
    config = AutoConfig.for_model(family, vocab_size=len(tokenizer), num_hidden_layers=num_layers, **_SETTINGS, **extra)
    model = AutoModelForCausalLM.from_config(config)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3, betas=(0.9, 0.95))
    schedule = get_linear_schedule_with_warmup(optimizer, 20, _NUM_STEPS)
    for _ in range(_NUM_STEPS):
        chosen = source.sample(conversations, _BATCH_SIZE)
        batch = tokenizer.apply_chat_template(chosen, padding=True, return_tensors="pt")
        is_answer = (batch["input_ids"] == tokenizer.convert_tokens_to_ids("<|assistant|>")).cumsum(1) > 0
        labels = batch["input_ids"].where(is_answer & batch["attention_mask"].bool(), -100)
        model(input_ids=batch["input_ids"], labels=labels).loss.backward()
        torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        optimizer.zero_grad()
    return model


@torch.no_grad()
def _add_outliers(model: Any) -> None:
    """Scale a few columns up, and their inputs down. The outputs stay, but quantizing now changes them clearly, as it
    does in a deep model."""
    for name, weight in model.named_parameters():
        if "layernorm" in name:
            weight[::64] /= 16
        elif name.split(".")[-2] in ("q_proj", "k_proj", "v_proj", "gate_proj", "up_proj"):
            weight[:, ::64] *= 16
