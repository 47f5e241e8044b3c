"""A tiny stand-in for a pretrained model, and runs that fine-tune it."""

from pathlib import Path
from typing import Any

import torch

from bootstrap.creation.new_run import make_run
from bootstrap.creation.run_request import RunRequest
from model.data.tokenizer import train_tokenizer
from protocol.blobs.store import BlobStore
from protocol.run.signed_manifest import SignedManifest
from tests.node.runs import TINY, Run, write_corpus
from tests.protocol.samples import ORGANISER

END = "<|end|>"
SETTINGS = {name: value for name, value in TINY.items() if not name.startswith("model.")}


def published(folder: Path) -> Path:
    """The folder of a small random model of the family Qwen 3, whose tokenizer ends texts with its own token."""
    import transformers  # slow

    torch.manual_seed(0)
    texts = [path.read_text() for path in sorted(write_corpus(folder / "corpus").iterdir())]
    data = train_tokenizer(texts, 300).decode().replace("<|endoftext|>", END)
    (folder / "tokenizer.json").write_text(data)
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_file=str(folder / "tokenizer.json"), eos_token=END)
    config = transformers.Qwen3Config(
        vocab_size=320,  # larger than the tokenizer's
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=4,
        num_attention_heads=4,
        num_key_value_heads=2,
        head_dim=16,
        max_position_embeddings=64,
        tie_word_embeddings=True,
    )
    model: Any = transformers.AutoModelForCausalLM.from_config(config)
    model.save_pretrained(folder / "model")
    tokenizer.chat_template = "{{ messages }}"
    tokenizer.save_pretrained(folder / "model")
    return folder / "model"


def run_from(folder: Path, **changes: Any) -> Run:
    """A run that continues from `published`. `changes` are fields of the request or, with `__`, settings."""
    settings = {name.replace("__", "."): changes.pop(name) for name in list(changes) if "__" in name}
    request: dict[str, Any] = {
        "name": "published",
        "organiser": ORGANISER.peer_id,
        "model": str(published(folder)),
        "data": [str(folder / "corpus")],
        "heldout_tokens": 256,
        "overrides": SETTINGS | settings,
    }
    store = BlobStore(folder / "blobs")
    return SignedManifest.sign(make_run(RunRequest(**request | changes), store), ORGANISER), store
