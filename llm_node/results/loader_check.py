"""Reads the tokenizer, the chat template and the generation settings of an export with the loaders of `transformers`,
and compares them with those of the run on its held-out data.

The loaded template runs in our limited process, because the organiser may have written it (model/data/chat_template.py).
"""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from itertools import islice
from pathlib import Path

import numpy as np

from llm_node.results.evaluation import heldout_questions, heldout_tokens
from llm_node.results.trained_model import TrainedModel
from model.data.chat_template import ChatTemplate, RenderRequest
from model.data.shards import between_boundaries
from model.data.tokenizer import Tokenizer
from model.formats.generation_settings import decodes_greedily, load_generation
from model.formats.pretrained_tokenizer import LoadedTokenizer
from node.storage.home import blobs_of
from protocol.errors import DataError

_MAX_SAMPLES = 256
"""This many held-out texts are compared, and as many prompts."""
_TEXT_TOKENS = 1024


def as_loaded(trained: TrainedModel, folder: Path) -> tuple[TrainedModel, list[str]]:
    """A copy of the model that is prompted and stopped as the export in `folder` is, and a warning for each difference.

    Raises:
        UserError: `transformers` cannot read the export, or the held-out data is damaged.
    """
    manifest = trained.manifest
    try:
        loaded = LoadedTokenizer(folder)
    except DataError as error:
        raise DataError(f"{error}; tell the organiser") from None
    tokenizer = Tokenizer(
        loaded.tokenizer_json(manifest.model.vocab_size),
        end_of_text=trained.tokenizer.end_of_text,
        end_of_turn=trained.tokenizer.end_of_turn,
        is_pretrained=True,
    )
    exported = replace(trained, tokenizer=tokenizer, exported_template=loaded.chat_template())
    warnings = []
    if not _has_same_tokens(trained, loaded):
        warnings.append(
            "AutoTokenizer gives this export other tokens than it was trained with, so its loss there is not the one "
            "measured here. Load the tokenizer with PreTrainedTokenizerFast.from_pretrained instead."
        )
    elif not _has_same_prompts(trained, loaded):
        warnings.append(
            "In transformers, the chat template writes other prompts than the model was trained with. Export it again."
        )
    if decodes_greedily(manifest):
        generation = load_generation(folder)
        exported = replace(exported, exported_end_ids=generation.end_ids)
        if generation.other_keys:
            warnings.append(
                f"Scores are measured with greedy decoding, but transformers uses {', '.join(generation.other_keys)} for "
                "this export. Export it again."
            )
    return exported, warnings


def _has_same_tokens(trained: TrainedModel, loaded: LoadedTokenizer) -> bool:
    texts = [*islice(_heldout_texts(trained), _MAX_SAMPLES)]
    ours = [ids for ids, _ in trained.tokenizer.encode_conversations(texts)]
    has_same_frame = loaded.encode("", add_special_tokens=True) == trained.tokenizer.encode("")
    return has_same_frame and ours == [loaded.encode(text, add_special_tokens=False) for text in texts]


def _heldout_texts(trained: TrainedModel) -> Iterator[str]:
    assert trained.run_folder
    for tokens in heldout_tokens(trained, blobs_of(trained.run_folder)).values():
        for sample in between_boundaries(tokens):
            ids = np.maximum(sample, ~sample).tolist()
            for start in range(0, len(ids), _TEXT_TOKENS):
                yield trained.tokenizer.decode(ids[start : start + _TEXT_TOKENS], with_special=True)


def _has_same_prompts(trained: TrainedModel, loaded: LoadedTokenizer) -> bool:
    if loaded.chat_template() == trained.manifest.tokenizer.chat_template:
        return True
    assert trained.run_folder
    questions = heldout_questions(trained, blobs_of(trained.run_folder))[:_MAX_SAMPLES]
    requests = [RenderRequest(question.messages, question.tools, is_prompt=True) for question in questions]
    with (
        closing(ChatTemplate(trained.manifest.tokenizer.chat_template)) as ours,
        closing(ChatTemplate(loaded.chat_template())) as theirs,
    ):
        return ours.render_all(requests) == theirs.render_all(requests)
