"""The generation settings of an export that is scored on conversations.

Our scores come from greedy decoding. Many base models sample by default, or penalise repeated tokens, and then get fewer
answers right. So such an export decodes greedily, ends at the tokens at which we stop, and may write until its context is full.
"""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any, NamedTuple

from model.architectures.wrapped.network import quiet_and_offline
from model.formats.pretrained_files import PretrainedFiles, json_file, token_ids
from protocol.errors import DataError, one_line
from protocol.run.manifest import Manifest

GENERATION_FILE = "generation_config.json"
_SAMPLING_KEYS = "temperature", "top_p", "top_k", "min_p", "repetition_penalty"
_KEPT_KEYS = "bos_token_id", "pad_token_id"
_NEUTRAL_KEYS = {*_KEPT_KEYS, "eos_token_id", "max_length", "transformers_version"}


def decodes_greedily(manifest: Manifest) -> bool:
    """Whether a run's exports do. This must not depend on a site's local data, which is private."""
    return manifest.may_have_conversations and bool(manifest.data.questions or manifest.has_local_data)


def with_greedy_decoding(
    files: Mapping[str, bytes], *, end_ids: Collection[int], context_tokens: int
) -> dict[str, bytes]:
    """A copy of the files of a model. Without `max_length`, `generate` would cut each answer after 20 tokens."""
    source = PretrainedFiles(files)
    places = source.settings(GENERATION_FILE), source.settings("config.json")
    kept = {key: ids[0] for key in _KEPT_KEYS if (ids := token_ids(key, *places)) and ids[0] >= 0}
    greedy = {"eos_token_id": sorted(end_ids), "do_sample": False, "max_length": context_tokens}
    return {**files, GENERATION_FILE: json_file(kept | greedy)}


def sampling_arguments(source: PretrainedFiles) -> dict[str, Any]:
    """The arguments of `generate` with which a pretrained model samples; empty if it does not. `source` must be `allowed`."""
    settings = source.settings(GENERATION_FILE)
    found = {key: settings[key] for key in _SAMPLING_KEYS if settings.get(key) is not None}
    return {"do_sample": True} | found if settings.get("do_sample") else {}


class LoadedGeneration(NamedTuple):
    """The settings that `transformers` reads from a folder. `other_keys` name those that may change a greedy answer."""

    end_ids: frozenset[int]
    other_keys: list[str]


def load_generation(folder: Path) -> LoadedGeneration:
    """Raises DataError if `transformers` cannot read the settings."""
    from transformers import GenerationConfig  # takes seconds

    try:
        with quiet_and_offline():
            settings = GenerationConfig.from_pretrained(folder, local_files_only=True).to_diff_dict()
    except (OSError, ValueError) as error:
        raise DataError(f"transformers cannot read {GENERATION_FILE} ({one_line(error)}); export it again") from None
    other_keys = sorted(key for key, value in settings.items() if value and key not in _NEUTRAL_KEYS)
    return LoadedGeneration(frozenset(token_ids("eos_token_id", settings)), other_keys)
