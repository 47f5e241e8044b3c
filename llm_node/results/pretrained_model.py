"""Loads a model that belongs to no run: a folder or a name on the Hub, with full weights or with LoRA adapters.

It is read like the base of a new run, so no code of its author is run, and it may be larger than RAM. Unlike a run, it
keeps the weights, the template and the end tokens that `transformers` and `peft` would use.

The weights are converted into the home's folder `prepared`. Those from the Hub stay there, so that the next command
needs no download. The copy of a local folder is deleted as soon as it is mapped.
"""

import os
import tempfile
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path

import torch

from bootstrap.creation.base_weights import BaseWeights, stored_sizes
from bootstrap.creation.initial_adapters import base_name, check_added_tokens, check_base, find_adapters
from bootstrap.creation.new_run import model_folder, planned_run
from bootstrap.creation.source_reader import Progress
from llm_node.results.trained_model import TrainedModel
from model.architectures.wrapped.safe_settings import allowed_settings
from model.data.end_tokens import with_end_of_turn
from model.data.tokenizer import Tokenizer
from model.formats.hub_download import download_adapters, plain_name
from model.formats.huggingface import published_quantization
from model.formats.peft_adapters import AdapterFolder
from model.formats.pretrained_files import PretrainedFiles
from model.formats.pretrained_tokenizer import read_adapter_tokenizer, read_tokenizer
from model.formats.weights import decode_tensors
from model.formats.wrapped_export import published_layers
from model.hardware.mapped_memory import map_file
from model.training.initial_model import mapped_initial_model
from node.computing.device_choice import usable_device
from node.storage.home import Home
from protocol.blobs.store import BlobStore
from protocol.errors import DataError, UserError
from protocol.identity import BlobId
from protocol.run.manifest import Manifest


def load_pretrained(
    home: Home, name: str, *, device: str = "cpu", progress: Progress = lambda doing, report: None
) -> TrainedModel:
    """The model with this folder, or with this name or address on the Hub.

    Raises:
        UserError: there is no such model, it cannot be used or downloaded, or the home has no room for it.
    """
    usable_device(device)  # before any output
    name = plain_name(os.path.expanduser(name))
    base, folder, adapters = _find(name)
    has_4_bits = bool(published_quantization(folder) or (adapters and adapters.base.bits == 4))
    # With a rank, weights in fp32 would be rounded to bf16. So only a base in 4 bits, which needs one, is stored with it.
    draft = planned_run(base, base_bits=4 if has_4_bits else None, overrides={"inner.lora_rank": int(has_4_bits)})
    draft, tokenizer = _with_tokenizer(draft, base=base, folder=folder, adapters=adapters)
    files = PretrainedFiles.read(folder)
    with home.preparing(), ExitStack() as stack:
        store = BlobStore(_temporary_folder(home, stack) if os.path.isdir(base) else home.prepared)
        blobs, _ = BaseWeights(draft, model=base, folder=folder, store=store, progress=progress).store()
        state = {"files": [*map(str, blobs)], **stored_sizes(draft, blobs, store)}
        manifest = _changed(draft, "initial_state", **state)
        if adapters:
            manifest = _with_adapters(manifest, adapters, folder=folder, store=store)
        model = mapped_initial_model(manifest, store)
    if adapters:
        adapters.load_into(published_layers(model, allowed_settings(files.settings("config.json")).kept))
    return TrainedModel(
        manifest=manifest,
        model=model.eval(),
        tokenizer=tokenizer,
        tokenizer_json=tokenizer.to_json(),
        round=0,
        pretrained_files=files,
        device=device,
        exported_end_ids=_adapter_end_ids(adapters) or files.end_ids,
        source=name,
    )


def _find(name: str) -> tuple[str, Path, AdapterFolder | None]:
    """The name of the model with the full weights, the folder with its small files, and the adapters on top of it."""
    if not os.path.exists(name) and ("/" not in name or name.startswith((".", "/"))):
        raise UserError(f"there is no folder {name}; name a model's folder, or OWNER/MODEL on the Hugging Face Hub")
    adapters = find_adapters(name)
    if adapters is None:
        try:
            return name, model_folder(name, with_weights=True), None
        except DataError:
            if os.path.exists(name) or (downloaded := download_adapters(name)) is None:
                raise
        adapters = AdapterFolder.read(downloaded)
    base = base_name(adapters)
    return base, model_folder(base, with_weights=True), adapters


def _with_tokenizer(
    draft: Manifest, *, base: str, folder: Path, adapters: AdapterFolder | None
) -> tuple[Manifest, Tokenizer]:
    """Adapters may bring their own tokenizer and template."""
    vocab_size = draft.model.vocab_size
    data, end_of_text, template = read_tokenizer(
        folder, vocab_size=vocab_size, name="" if os.path.isdir(base) else base
    )
    if adapters:
        check_added_tokens(adapters, Tokenizer(data, end_of_text=end_of_text), base=folder)
        data, own_template = read_adapter_tokenizer(adapters.path, folder, vocab_size=vocab_size)
        template = own_template or template
    tokenizer = Tokenizer(data, end_of_text=end_of_text, is_pretrained=True)
    if tokenizer.vocab_size > vocab_size:
        raise DataError(f"the tokenizer of {base} has more tokens than its model; use another model")
    draft = _changed(draft, "tokenizer", end_of_text=end_of_text, chat_template=template)
    return draft, with_end_of_turn(tokenizer, template) if template else tokenizer


def _temporary_folder(home: Home, stack: ExitStack) -> Path:
    try:
        home.prepared.mkdir(exist_ok=True)
        return Path(stack.enter_context(tempfile.TemporaryDirectory(dir=home.prepared, ignore_cleanup_errors=True)))
    except OSError as error:
        raise UserError(f"cannot write in {home.root}: {error.strerror}; choose another --home") from None


def _with_adapters(manifest: Manifest, adapters: AdapterFolder, *, folder: Path, store: BlobStore) -> Manifest:
    """Raises UserError if the adapters were trained on other weights."""
    state = manifest.initial_state
    assert state.pretrained
    files = (decode_tensors(map_file(store.path(BlobId(blob)))) for blob in state.files)
    has_fp32 = any(tensor.dtype == torch.float32 for tensors in files for tensor in tensors.values())
    if has_fp32 and state.stored_bits != 4:  # the digest is that of the rounded weights
        adapters = replace(adapters, base=adapters.base._replace(digest=""))
    commit = state.pretrained.model_copy(update={"revision": folder.name})  # the cache names the folder after it
    check_base(
        adapters,
        manifest if os.path.isdir(adapters.base.name) else _changed(manifest, "initial_state", pretrained=commit),
    )
    if not all(0 <= token < manifest.model.vocab_size for token in adapters.token_ids):
        raise DataError(
            f"{adapters.path} has rows for tokens that its base lacks; merge it with peft's merge_and_unload"
        )
    return _changed(manifest, "inner", lora_rank=adapters.settings.r, trained_tokens=sorted(adapters.token_ids))


def _adapter_end_ids(adapters: AdapterFolder | None) -> frozenset[int]:
    """Our exports of adapters have generation settings, which the code in their card loads."""
    return PretrainedFiles.read_present(adapters.path).end_ids if adapters else frozenset()


def _changed(manifest: Manifest, section: str, **fields: object) -> Manifest:
    return manifest.model_copy(update={section: getattr(manifest, section).model_copy(update=fields)})
