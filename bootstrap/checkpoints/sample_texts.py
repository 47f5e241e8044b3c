"""Lets a checkpoint write a few short texts for the status page.

The prompts and the random seed stay the same during a run, so the texts differ only by what the model has learnt. The status
page is public. So no prompt contains more than one common word of the run's data, and none comes from the private text.
"""

import contextlib
import re
import time
from collections import Counter
from collections.abc import Iterator, Sequence

import torch

from bootstrap.checkpoints.model_check import full_model
from model.architectures.language_model import LanguageModel
from model.data.chat_template import ChatTemplate
from model.data.shards import decode_tokens
from model.data.tokenizer import Tokenizer
from model.generate import generate
from model.hardware.memory import free_memory_bytes
from node.runtime.device_choice import copy_to, run_inference
from node.status.document import MAX_PROMPTS, MAX_SAMPLE_CHARS, Sample
from protocol.blobs.store import BlobStore
from protocol.identity import BlobId
from protocol.run.manifest import Manifest
from protocol.run.records import SnapshotRef

MAX_TOKENS = 80
PROMPT_S = 6.0
"""A text ends after this time, because the next checkpoint cannot be checked meanwhile."""
CODE_PROMPTS = ("def __init__(self,", "class Error(", "import os\n")
QUESTIONS = ("Hello! What can you do?", "Why is the sky blue?", "Tell me a short story.")
_BYTES_PER_PARAMETER = 5
"""The weights in 32 bits, and some room for converting and using them."""
_PARAMETERS_PER_THREAD = 25_000_000
"""One token of a small model is so little work that further threads mostly wait for each other, above all on a busy machine."""
_FIRST_WORD = re.compile(r"(?:^|[.!?] )([^\W\d_]{2,12})\b", re.MULTILINE)
_MIN_USES = 3
_SEARCHED_TOKENS = 100_000


def write_samples(manifest: Manifest, store: BlobStore, parts: Sequence[SnapshotRef]) -> list[Sample]:
    """One sample for each prompt; none if the model does not fit into memory.

    Raises:
        LlmNodeError: a snapshot cannot be read, or the chat template exceeds its limits.
    """
    if _BYTES_PER_PARAMETER * manifest.model.num_parameters > free_memory_bytes():
        return []
    tokenizer = Tokenizer.of_run(store.read(manifest.tokenizer_blob), manifest.tokenizer)
    model = full_model(manifest, store, parts).float().eval()
    prompts = _prompts(manifest, store, tokenizer)

    def write(device: torch.device) -> list[Sample]:
        writer = copy_to(model, device)
        return [
            Sample(prompt=prompt, text=_continuation(writer, tokenizer, tokens, seed=seed))
            for seed, (prompt, tokens) in enumerate(prompts.items())
        ]

    with _at_most_threads(1 + manifest.model.num_parameters // _PARAMETERS_PER_THREAD):
        return run_inference(write, weight_bytes=4 * manifest.model.num_parameters)


@contextlib.contextmanager
def _at_most_threads(num_threads: int) -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(min(num_threads, before))
    try:
        yield
    finally:
        torch.set_num_threads(before)


def _prompts(manifest: Manifest, store: BlobStore, tokenizer: Tokenizer) -> dict[str, list[int]]:
    """The tokens of each prompt, by the text that the page shows."""
    if manifest.tokenizer.chat_template:
        with contextlib.closing(ChatTemplate(manifest.tokenizer.chat_template)) as template:
            texts = {each: template.prompt([{"role": "user", "content": each}]) for each in QUESTIONS}
        return {each: tokenizer.encode_conversations([text])[0][0] for each, text in texts.items() if text}
    prompts = CODE_PROMPTS if manifest.data.kind == "stdlib" else _common_first_words(manifest, store, tokenizer)
    return {prompt: tokenizer.encode(prompt) or [tokenizer.eot_id] for prompt in prompts}


def _common_first_words(manifest: Manifest, store: BlobStore, tokenizer: Tokenizer) -> list[str]:
    """The words that begin most sentences and lines in the held-out text that all peers have. This works in most languages.
    If there are too few, the empty prompt is added, with which the model begins a document."""
    tokens = decode_tokens(store.read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)[:_SEARCHED_TOKENS]
    uses = Counter(_FIRST_WORD.findall(tokenizer.decode(tokens[tokens >= 0].tolist())))
    words = [word for word, num_uses in uses.most_common(MAX_PROMPTS) if num_uses >= _MIN_USES]
    return [*words, ""][:MAX_PROMPTS]


def _continuation(model: LanguageModel, tokenizer: Tokenizer, prompt: list[int], *, seed: int) -> str:
    deadline_s = time.monotonic() + PROMPT_S
    tokens = list(prompt)
    for token in generate(model, prompt, max_tokens=MAX_TOKENS, temperature=0.7, top_p=0.9, seed=seed):
        if token in tokenizer.end_ids:
            break
        tokens.append(token)
        if time.monotonic() >= deadline_s:
            break
    # Llama's tokenizers omit a space at the beginning, so the prompt is decoded too.
    text = tokenizer.decode(tokens)[len(tokenizer.decode(prompt)) :]
    return text.rstrip("\N{REPLACEMENT CHARACTER}")[:MAX_SAMPLE_CHARS]
