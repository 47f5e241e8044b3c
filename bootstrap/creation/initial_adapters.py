"""Begins a run from a folder of adapters (`--model FOLDER`): their base stays frozen, and they are trained further."""

import os
import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

from bootstrap.creation.run_request import RunRequest
from model.architectures.transformer import trained_parameters
from model.architectures.wrapped.safe_settings import allowed_settings
from model.data.tokenizer import Tokenizer
from model.formats.base_files import base_digest
from model.formats.huggingface import optional_json, read_json
from model.formats.model_folder import ADAPTER_SETTINGS, ADAPTER_WEIGHTS, check_links
from model.formats.peft_adapters import AdapterFolder
from model.formats.weights import encode_chunks
from model.formats.wrapped_export import published_layers
from model.training.initial_model import unplaced_initial_model
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.helpers.safe_text import escaped
from protocol.identity import BlobId
from protocol.run.manifest import HUB_NAME, Manifest


def find_adapters(model: str) -> AdapterFolder | None:
    """The adapters in this folder; None if it is no folder, or has a full model. Raises UserError if they cannot be used."""
    folder = Path(model)
    if (
        not os.path.isfile(folder / ADAPTER_SETTINGS)
        or not os.path.isdir(model)
        or any(folder.glob("model*.safetensors"))
    ):
        return None
    check_links(folder, ADAPTER_WEIGHTS)
    return AdapterFolder.read(folder)


def on_base_of(adapters: AdapterFolder, request: RunRequest) -> RunRequest:
    """The request for the base of these adapters, with their rank and the precision that their base had.

    Raises:
        UserError: the base is not there, or the options contradict the adapters.
    """
    base = adapters.base
    rank = adapters.settings.r
    overrides = {"inner.lora_rank": rank} | (request.overrides or {})
    if not isinstance(requested := overrides["inner.lora_rank"], int) or requested < rank:
        raise UserError(f"{adapters.path} has adapters of rank {rank}, which cannot shrink; leave out --lora")
    if request.from_scratch:
        raise UserError(
            f"{adapters.path} has adapters, so it cannot be trained --from-scratch; name their base instead"
        )
    if base.bits and request.base_bits not in (None, base.bits):
        raise UserError(f"the adapters in {adapters.path} need their base in {base.bits} bits; leave out --base-bits")
    return replace(
        request, model=base_name(adapters), base_bits=request.base_bits or base.bits or None, overrides=overrides
    )


def base_name(adapters: AdapterFolder) -> str:
    """The folder of their base, or its name on the Hub. Raises UserError if it is neither."""
    base = adapters.base
    if not os.path.isdir(base.name) and not re.fullmatch(HUB_NAME, base.name):
        raise UserError(f"the base of {adapters.path}, {escaped(base.name)}, is not there; {_name_the_base(adapters)}")
    return base.name


def check_base(adapters: AdapterFolder, draft: Manifest) -> list[str]:
    """Returns a line for the report. Raises UserError if the draft has other frozen weights than the adapters were trained on."""
    base = adapters.base
    assert draft.initial_state.pretrained
    revision = draft.initial_state.pretrained.revision
    is_other_commit = revision and re.fullmatch("[0-9a-f]{40}", base.revision) and base.revision != revision
    if base.digest != base_digest(draft) if base.digest else is_other_commit:
        raise UserError(
            f"{escaped(base.name)} has other weights than those on which {adapters.path} was trained; {_name_the_base(adapters)}"
        )
    doubt = "" if base.digest else "; they do not record its weights, so check the loss before training"
    return [f"Adapters: those in {adapters.path} are trained further, on {escaped(base.name)}{doubt}"]


def check_added_tokens(adapters: AdapterFolder, tokenizer: Tokenizer, *, base: Path) -> None:
    """Raises UserError if the adapters were trained with tokens that `tokenizer`, of the model in `base`, lacks."""
    for number, name in sorted(_added_tokens(adapters.path) - _added_tokens(base)):
        # A token of the vocabulary is listed as added when it gets a role, such as padding.
        if not 0 <= number < tokenizer.vocab_size or tokenizer.name(number) != name:
            raise UserError(
                f"the tokenizer in {adapters.path} has the added token {escaped(name, 40)}, which its base lacks; "
                "merge the adapters with peft's merge_and_unload, save the model with this tokenizer, and train that"
            )


def _added_tokens(folder: Path) -> set[tuple[int, str]]:
    """The id and name of each. Older tokenizers list them only in their configuration."""
    found = set[tuple[int, str]]()
    with suppress(LookupError, TypeError, ValueError):
        listed = optional_json(folder / "tokenizer.json")["added_tokens"]
        found |= {(int(token["id"]), str(token["content"])) for token in listed}
    with suppress(LookupError, TypeError, ValueError):
        by_id = dict(optional_json(folder / "tokenizer_config.json")["added_tokens_decoder"])
        found |= {(int(number), str(token["content"])) for number, token in by_id.items()}
    return found


def _name_the_base(adapters: AdapterFolder) -> str:
    return f"put the folder of the original model into base_model_name_or_path in {adapters.path / ADAPTER_SETTINGS}"


def store_adapters(adapters: AdapterFolder, draft: Manifest, store: BlobStore, *, base: Path) -> BlobId:
    """Store the run's first trained weights. `base` has the config.json of their model. Raises UserError."""
    model = unplaced_initial_model(draft, store)
    adapters.load_into(published_layers(model, allowed_settings(read_json(base / "config.json")).kept))
    return store.put_chunks(encode_chunks(trained_parameters(model)))
