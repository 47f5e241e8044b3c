"""`llm-node init`: makes the manifest and the data of a new run from a model and some text.

The model is a preset, or a published one in Hugging Face's format. For a preset, a tokenizer is trained on the text.
Then the text is converted to tokens and divided into shards and a held-out set. The manifest contains hashes of the
initial weights, so that every peer can check that it starts from the same ones. All data is stored as blobs in the
organiser's home, from which the bootstrap node serves it.

The data is prepared in bootstrap/creation/run_data.py. Settings that the organiser leaves out come from
bootstrap/creation/defaults.py.
"""

import math
import os
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import torch
from pydantic import ValidationError
from torch import Tensor

from bootstrap.creation.added_tokens import can_train_tokens, tokens_to_train
from bootstrap.creation.ancestors import Ancestors
from bootstrap.creation.base_weights import BaseWeights, quantization_fields, stored_sizes
from bootstrap.creation.data_defaults import HELDOUT_TOKENS, LOCAL_CONTEXT_TOKENS
from bootstrap.creation.defaults import (
    check_outer_momentum,
    fit_to_length,
    inner_spec,
    snapshot_interval_s,
    with_chosen_context,
    with_microbatches,
    with_pace,
)
from bootstrap.creation.initial_adapters import (
    check_added_tokens,
    check_base,
    find_adapters,
    on_base_of,
    store_adapters,
)
from bootstrap.creation.lineage import write_lineage
from bootstrap.creation.rehearsal_set import RehearsalMaker, check_can_keep_skills
from bootstrap.creation.run_data import RunData
from bootstrap.creation.run_length import RunLength, default_epochs, with_automatic_length
from bootstrap.creation.run_request import RunRequest
from bootstrap.creation.run_sources import run_sources
from bootstrap.creation.source_reader import Progress
from kernels.frozen_matrix import NF4_BYTES
from model.architectures.initial_weights import initial_sha256
from model.architectures.lora import quantizable_weights
from model.architectures.presets import PRESETS
from model.architectures.transformer import Transformer
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.data.chat_template import simple_template
from model.data.encoding import Encoder
from model.data.end_tokens import find_head, for_frozen_head, with_end_of_turn
from model.data.reading.secrets import redact
from model.data.reasoning import default_thinking, with_default_thinking, with_thinking_switch
from model.data.sequence_length import MAX_CHOSEN_SEQUENCE_TOKENS
from model.data.system_prompt import default_prompt, with_default_prompt
from model.data.tokenizer import END_OF_TEXT, Tokenizer, train_tokenizer
from model.formats.hub_download import download_small_files, plain_name
from model.formats.huggingface import (
    is_our_decoder,
    is_own_model,
    published_quantization,
    read_base_model,
    read_config,
    read_licence,
)
from model.formats.model_folder import check_folder
from model.formats.peft_adapters import AdapterFolder
from model.formats.pretrained_files import PretrainedFiles
from model.formats.pretrained_tokenizer import read_adapter_tokenizer, read_tokenizer
from model.formats.wrapped_import import random_files, read_spec
from model.training.weight_files import stored_tensors
from node.computing.device_choice import gpu_for_early_upload
from node.storage.home import Home
from node.storage.layout import base_path_file, job_file
from protocol.blobs.store import BlobStore
from protocol.errors import DataError, UserError
from protocol.helpers.safe_text import has_controls
from protocol.helpers.state_files import write_state
from protocol.identity import BlobId, Identity
from protocol.run.kinds import manifest_from_fields
from protocol.run.manifest import (
    DataSpec,
    InitialStateSpec,
    Manifest,
    ModelSpec,
    PipelineSpec,
    PretrainedSpec,
    SyncSpec,
    TokenizerSpec,
    TransformersSpec,
)
from protocol.run.work_units import num_epochs

NO_HASH = "0" * 64
MIN_QUANTIZED_WEIGHTS = 5 * 10**9
"""A base has 4 bits by default if this many weights can be quantized, as in dense models of 7B (docs/guides/models.md)."""

Drafts = Callable[[dict[str, Any]], Manifest]
"""Makes the draft of a run with further settings, such as {"inner.lora_rank": 16}. Raises ValueError if they are impossible."""


def make_run(
    request: RunRequest,
    store: BlobStore,
    *,
    data: RunData | None = None,
    private: Path | None = None,
    home: Home | None = None,
    check_draft: Callable[[Drafts], None] | None = None,
    device: str = "auto",
) -> Manifest:
    """Create and store the blobs of a run; returns its manifest, which is not signed yet.

    Args:
        data: the result of `run_data`, if the caller wants to see the progress or what was read.
        private: folder for a second held-out set, which stays on this machine (see `private_text_file`).
        home: has the runs that have trained the model before, if it is one of our exports.
        check_draft: can refuse the run before any weights are downloaded.
        device: runs the initial model, for `keep_skills`. See also `gpu_for_early_upload`.

    Raises:
        UserError: unknown or unusable model, unusable data, or settings that contradict each other.
    """
    data = data or run_data(request)
    request = replace(request, model=plain_name(request.model))
    if adapters := find_adapters(request.model):
        request = on_base_of(adapters, request)
    folder = None
    try:
        if request.model not in PRESETS:
            folder = model_folder(request.model, with_weights=False)
        config = PRESETS[request.model] if folder is None else _pretrained_spec(folder)
        weights = None if request.from_scratch else folder
        draft = _draft(request, config, weights=weights)
        request.length.check(draft)
        tokenizer_json, end_of_text, chat_template = _tokenizer(draft, folder, data, model=request.model)
        has_secret_prompt = _has_secret_prompt(chat_template)
        if adapters and folder:  # their run may have had other tokens, or another template
            check_added_tokens(adapters, Tokenizer(tokenizer_json, end_of_text=end_of_text), base=folder)
            tokenizer_json, template = read_adapter_tokenizer(adapters.path, folder, vocab_size=draft.model.vocab_size)
            chat_template = template or chat_template
            has_secret_prompt |= _has_secret_prompt(chat_template)
        tokenizer = Tokenizer(tokenizer_json, end_of_text=end_of_text, is_pretrained=folder is not None)
        rehearsal = None
        if request.keep_skills:
            check_can_keep_skills(draft, chat_template=chat_template)
            assert weights is not None
            ancestors = Ancestors.of_model(home, base=weights, adapters=adapters.path if adapters else None)
            rehearsal = RehearsalMaker(ancestors, tokenizer, data)
        if folder is None:  # little text gives a smaller vocabulary
            request = _with_overrides(request, {"model.vocab_size": tokenizer.vocab_size})
            draft = _draft(request, config, weights=None)
        encoder = _encoder(draft, tokenizer, _with_thinking_mode(chat_template, data))
        if weights and not is_own_model(weights):
            encoder = replace(encoder, context_tokens=config.max_sequence_tokens)
        if longest := _longest_sequence_to_choose(request, config, weights):
            window = min(longest, MAX_CHOSEN_SEQUENCE_TOKENS)
            encoder = replace(encoder, sequence_tokens=window, max_sequence_tokens=longest)
        data.check(encoder)
        if longest:
            earlier = draft.inner.sequence_tokens if weights and is_own_model(weights) else 0
            length = data.sequence_tokens(encoder, is_from_scratch=weights is None, earlier_tokens=earlier)
            length = max(length, min(rehearsal.sequence_tokens, longest)) if rehearsal else length
            request = _with_overrides(request, {"inner.sequence_tokens": length})
            draft = _draft(request, config, weights=weights)
            # The context of a pretrained model is stored before the data, so it cannot grow any further.
            longest = min(longest, draft.model.max_sequence_tokens) if weights else longest
            encoder = replace(encoder, sequence_tokens=length, max_sequence_tokens=longest)
        if draft.has_local_data and (chat_template or any(data.conversation_tokens(encoder))):
            request = _with_context_for_sites(request, draft, weights=weights)
            draft = _draft(request, config, weights=weights)
        own = None if data.own is None else data.own.survey(encoder)
        own_tokens = 0 if own is None else max(round(own.usable_tokens(encoder.limit_tokens)), 1)
        check_outer_momentum(draft)
        if check_draft:
            check_draft(_drafts(request, config, weights=weights, data_tokens=data.expected_tokens(encoder)))
        if draft.is_fine_tuning:  # first, because preparing the data can take hours
            weights = model_folder(request.model, with_weights=True)
            blobs, dtype = BaseWeights(
                draft,
                model=request.model,
                folder=weights,
                store=store,
                progress=data.progress,
                upload_to=gpu_for_early_upload(device),
            ).store()
            draft = _with_pretrained(_with_files(draft, blobs, store), dtype=dtype)
            files = PretrainedFiles.read(weights)
            data.notes += files.notes
            draft = _with_pretrained_files(
                draft, files=files, model=request.model, folder=weights, store=store, private=private
            )
            data.notes += check_base(adapters, draft) if adapters else []
            data.ancestors = Ancestors.of_model(home, base=weights, adapters=adapters.path if adapters else None)
        elif draft.transformers:
            draft = _with_files(draft, [*map(store.put_chunks, random_files(draft.transformers, request.seed))], store)
        if draft.inner.lora_rank and (head := _stored_head(draft, store)) is not None:
            encoder, notes = for_frozen_head(encoder, head)
            data.notes += notes
            del head
        if can_train_tokens(draft):
            encoder = replace(encoder, untrained=())
        stored = data.store(
            draft, encoder, store, private=private, length=lambda sized: _expected_length(request, sized, own_tokens)
        )
        if data.stored_sequence_tokens > draft.sequence_tokens:
            request = _with_sequence_tokens(request, data.stored_sequence_tokens)
            draft = _draft(request, config, weights=weights).model_copy(update={"initial_state": draft.initial_state})
            if check_draft:
                check_draft(_drafts(request, config, weights=weights, data_tokens=data.expected_tokens(encoder)))
        stored = stored.model_copy(update={"order_seed": request.seed})
        if has_secret_prompt:
            stored = stored.model_copy(update={"has_possible_secrets": True})
            data.notes.append(
                "warning: the default system prompt in the model's chat template has possible secrets. The run stays on "
                "this machine until you agree to share it, with --share-secrets of train, bootstrap or amend."
            )
        if draft.has_local_data:  # `store` has seen only the public text
            stored = stored.model_copy(update={"memorizes": request.memorize})
        has_chat = bool(chat_template) or any(result.counts.num_conversations for result in data.results)
        has_chat = has_chat or bool(own and own.conversation_tokens)
        spec = _tokenizer_spec(_with_system_prompt(encoder, data), blob=store.put(tokenizer_json), has_chat=has_chat)
        draft = manifest_from_fields(draft.model_dump() | {"tokenizer": spec, "data": stored})
        draft = _with_trained_tokens(draft, encoder=encoder, adapters=adapters, store=store, notes=data.notes)
        if adapters and weights:
            draft = _with_state(draft, adapters=store_adapters(adapters, draft, store, base=weights))
        draft = _length(request, draft, own_tokens=own_tokens).apply_to(draft)
        if not request.has_length and "sync.max_tokens" not in (request.overrides or {}):
            draft = with_automatic_length(draft, source_epochs=data.source_epochs)
        draft = fit_to_length(draft, fixed=request.overrides or {}, own_tokens=own_tokens)
        draft = with_pace(draft, fixed=request.overrides or {})
        draft = rehearsal.add_to(draft, store, device=device) if rehearsal else draft
        _save_job(data, request, draft, private)
        _save_lineage(data, draft, private)
        return draft if draft.initial_state.files else with_initial_state(draft)
    except DataError as error:
        raise _with_model_name(error, request.model, folder) from None
    except ValidationError as error:
        raise setting_error(error) from None


def planned_run(
    model: str, *, from_scratch: bool = False, base_bits: int | None = None, overrides: dict[str, Any] | None = None
) -> Manifest:
    """The manifest that `make_run` would make for a large dataset, for estimates. Its hashes are placeholders.

    Raises:
        UserError: unknown or unusable model, or settings that contradict each other.
    """
    model = plain_name(model)
    name = f"preset-{model}" if model in PRESETS else "planned"
    organiser = Identity.generate(bytes(32)).peer_id
    request = RunRequest(
        name=name, organiser=organiser, model=model, base_bits=base_bits, data=["stdlib"], overrides=overrides
    )
    folder = None if model in PRESETS else model_folder(model, with_weights=False)
    try:
        config = PRESETS[model] if folder is None else _pretrained_spec(folder)
        draft = _draft(request, config, weights=None if from_scratch else folder)
    except DataError as error:
        raise _with_model_name(error, model, folder) from None
    except ValidationError as error:
        raise setting_error(error) from None
    check_outer_momentum(draft)
    draft = with_pace(draft, fixed=overrides or {})
    return draft.model_copy(update={"data": draft.data.model_copy(update={"train_tokens": 10**12})})


def _drafts(
    request: RunRequest, config: ModelSpec | TransformersSpec, *, weights: Path | None, data_tokens: int
) -> Drafts:
    """The drafts have the batch size of the run's expected length, because the memory of stages depends on it."""

    def draft_with(settings: dict[str, Any]) -> Manifest:
        changed = _with_overrides(request, settings)
        draft = _draft(changed, config, weights=weights)
        if draft.has_local_data:
            return draft
        draft = draft.model_copy(update={"data": draft.data.model_copy(update={"train_tokens": data_tokens})})
        return fit_to_length(_length(changed, draft).apply_to(draft), fixed=changed.overrides or {})

    return draft_with


def _save_job(data: RunData, request: RunRequest, manifest: Manifest, private: Path | None) -> None:
    """Tell the bootstrap node how to prepare the rest of a large dataset."""
    if data.job is not None and private is not None:
        is_in_tokens = request.length.tokens or "sync.total_tokens" in (request.overrides or {})
        data.job.epochs = None if is_in_tokens else request.length.epochs or num_epochs(manifest)
        data.job.save(job_file(private, manifest))


def _save_lineage(data: RunData, manifest: Manifest, private: Path | None) -> None:
    if data.ancestors:
        lineage = data.ancestors.lineage(manifest.data)
        data.notes += filter(None, [lineage.warning])
        if private is not None:
            write_lineage(private, manifest, lineage)


def _pretrained_spec(folder: Path) -> ModelSpec | TransformersSpec:
    published_quantization(folder)  # refuses other quantizations before the slow trial
    return read_config(folder) if is_our_decoder(folder) else read_spec(folder)


def _length(request: RunRequest, draft: Manifest, *, own_tokens: int = 0) -> RunLength:
    if request.has_length or not (draft.is_fine_tuning or request.must_end):
        return request.length
    return RunLength(epochs=default_epochs(draft, own_tokens=own_tokens))


def _expected_length(request: RunRequest, draft: Manifest, own_tokens: int) -> RunLength:
    """The expected length, which decides the size of the held-out set. With local data, only the organiser's
    part of the run is known."""
    length = _length(request, draft, own_tokens=own_tokens)
    return RunLength(tokens=math.ceil(length.epochs * own_tokens)) if length.epochs and own_tokens else length


def _tokenizer(draft: Manifest, folder: Path | None, data: RunData, *, model: str) -> tuple[bytes, str, str]:
    """tokenizer.json, the token that ends a text, and the chat template: of the pretrained model in `folder`, or new ones."""
    if folder is None:
        return train_tokenizer(data.tokenizer_sample(), draft.model.vocab_size), END_OF_TEXT, ""
    return read_tokenizer(folder, vocab_size=draft.model.vocab_size, name="" if os.path.isdir(model) else model)


def _has_secret_prompt(chat_template: str) -> bool:
    """Whether an earlier run has left possible secrets in a template. Members get it with the manifest and the base's files."""
    _, found = redact(default_prompt(chat_template))
    return bool(found)


def _with_thinking_mode(chat_template: str, data: RunData) -> str:
    """If the template has a switch for reasoning, make its default fit the data, and say so in the report."""
    with_switch = with_thinking_switch(chat_template)
    if (default := default_thinking(with_switch)) is None or (is_on := data.has_reasoning()) is None:
        return chat_template
    has, mode = ("have", "on") if is_on else ("have no", "off")
    data.notes.append(
        f"Thinking: the answers {has} reasoning, so it is {mode} by default in chat and in exported models"
    )
    return chat_template if is_on == default else with_default_thinking(with_switch, is_on=is_on)


def _with_system_prompt(encoder: Encoder, data: RunData) -> Encoder:
    """If all conversations have one system prompt, make it the default of the template, and say so in the report."""
    if data.system_prompt is None:
        return encoder
    if (template := with_default_prompt(encoder.chat_template, data.system_prompt)) is None:
        problem = "has control characters, so it cannot" if has_controls(data.system_prompt) else "is too long to"
        data.notes.append(
            f"System prompt: all conversations have the same one, but it {problem} become the model's default; "
            "give it whenever you use the model, as with `llm-node chat --system TEXT`"
        )
        return encoder
    data.notes.append(
        "System prompt: all conversations have the same one, so it becomes the default in chat and in exported models"
    )
    return replace(encoder, chat_template=template)


def _tokenizer_spec(encoder: Encoder, *, blob: str, has_chat: bool) -> TokenizerSpec:
    return TokenizerSpec(
        blob=blob,
        end_of_text=encoder.tokenizer.end_of_text,
        end_of_turn=encoder.tokenizer.end_of_turn if has_chat else "",
        chat_template=encoder.chat_template if has_chat else "",
        reads_end_of_text=encoder.tokenizer.reads_end_of_text,
    )


def _with_pretrained_files(
    draft: Manifest, *, files: PretrainedFiles, model: str, folder: Path, store: BlobStore, private: Path | None
) -> Manifest:
    """Store the model's small files. Its path is noted in `private`, because the manifest is public."""
    is_local = os.path.isdir(model)
    context_tokens = 0 if draft.transformers else draft.model.max_sequence_tokens
    draft = _with_pretrained(
        draft,
        name="" if is_local else model,
        revision="" if is_local else folder.name,  # the cache names the folder after the commit
        ancestor=read_base_model(folder) if is_local else "",
        licence=read_licence(folder),
        blob=store.put(files.with_context(context_tokens).pack()),
    )
    if private is not None:
        origin = os.fsencode(folder.resolve() if is_local else model)
        try:
            write_state(base_path_file(private, draft.initial_state), origin)
        except OSError as error:
            raise UserError(f"cannot write in {private}: {error.strerror}; free some space there") from None
    return draft


def _with_pretrained(draft: Manifest, **changes: str) -> Manifest:
    assert draft.initial_state.pretrained
    return _with_state(draft, pretrained=draft.initial_state.pretrained.model_copy(update=changes))


def _with_files(draft: Manifest, blobs: list[BlobId], store: BlobStore) -> Manifest:
    return _with_state(draft, files=[*map(str, blobs)], **stored_sizes(draft, blobs, store))


def _with_state(draft: Manifest, **changes: object) -> Manifest:
    return draft.model_copy(update={"initial_state": draft.initial_state.model_copy(update=changes)})


def _with_trained_tokens(
    draft: Manifest, *, encoder: Encoder, adapters: AdapterFolder | None, store: BlobStore, notes: list[str]
) -> Manifest:
    """Add the tokens whose rows the adapters have, and those that the data needs, unless the organiser has named them."""
    ids = draft.inner.trained_tokens
    if not ids and can_train_tokens(draft) and (head := _stored_head(draft, store)) is not None:
        ids, found = tokens_to_train(encoder, head, draft.data, store)
        notes += found
    ids = sorted({*ids, *(adapters.token_ids if adapters else ())})
    return manifest_from_fields(draft.model_dump() | {"inner": draft.inner.model_dump() | {"trained_tokens": ids}})


def _stored_head(draft: Manifest, store: BlobStore) -> Tensor | None:
    return find_head(stored_tensors(store, draft.initial_state.files[1 if draft.transformers else 0]))


def model_folder(name: str, *, with_weights: bool) -> Path:
    """The folder of a pretrained model, whose small files are downloaded if `name` is no folder."""
    if os.path.isdir(name):  # `Path(name).is_dir()` would take an empty name for the current folder
        check_folder(Path(name), with_weights=with_weights)
        return Path(name)
    if os.path.isfile(name):
        raise UserError(f"{name} is a file; name a folder that has a model's config.json and weights in safetensors")
    if "/" not in name or name.startswith((".", "/", "~")):
        raise UserError(
            f"no model {name!r}; choose one of {', '.join(PRESETS)}, a folder, or a name on the Hugging Face Hub"
        )
    return download_small_files(name, needs_weights=with_weights)


def _draft(request: RunRequest, config: ModelSpec | TransformersSpec, *, weights: Path | None) -> Manifest:
    """The manifest with placeholders for its hashes. Wrong settings are found here, before the slow steps begin.

    Args:
        weights: the folder with the weights that the run starts from; None for random weights.
    """
    overrides = dict(request.overrides or {})
    is_pretrained = weights is not None
    is_own = weights is not None and is_own_model(weights)
    if is_own and isinstance(config, ModelSpec):
        config, overrides = with_chosen_context(config, overrides)
    kind: Literal["files", "stdlib", "local"] = "files"
    if request.data in (["stdlib"], ["local"]):
        kind = "local" if "local" in request.data else "stdlib"
    index = None if kind == "local" else NO_HASH
    has_context = "model.max_sequence_tokens" in overrides
    model = _model_spec(config, take_section(overrides, "model"), is_pretrained=is_pretrained)
    inner = inner_spec(model, take_section(overrides, "inner"), is_pretrained=is_pretrained, is_own=is_own)
    # Exported models must not claim a longer context than they have learnt.
    if not is_pretrained and not has_context and isinstance(model, ModelSpec):
        model = model.model_copy(update={"max_sequence_tokens": inner.sequence_tokens})
    of_kind = _fields_of_kind(model, take_section(overrides, "pipeline"), is_pretrained=is_pretrained)
    sync = take_section(overrides, "sync")
    if kind == "local":  # otherwise a short run could end before a friend's data is trained
        sync.setdefault("min_peers", 2)
    shared = {
        "name": request.name,
        "organiser": request.organiser,
        "is_open": request.is_open,
        "tokenizer": TokenizerSpec(blob=NO_HASH),
        "data": DataSpec(
            kind=kind,
            index=index,
            heldout=NO_HASH,
            heldout_tokens=max(request.heldout_tokens or HELDOUT_TOKENS, inner.sequence_tokens + 1),
            train_tokens=0,
            train_on=request.train_on,
            memorizes=request.memorize,
            reading_version=request.reading.version,
        ),
        "inner": inner,
        "sync": SyncSpec(**sync),
        "initial_state": _planned_state(model, request=request, weights=weights, is_frozen=inner.lora_rank > 0),
    }
    draft = with_microbatches(manifest_from_fields(shared | of_kind), fixed=request.overrides or {})
    if overrides:
        raise UserError(
            f"--set cannot change {next(iter(overrides))!r}; choose a field of model, inner, sync or pipeline"
        )
    return draft.model_copy(update={"sync": SyncSpec(**{"snapshot_interval_s": snapshot_interval_s(draft), **sync})})


def _fields_of_kind(
    model: ModelSpec | TransformersSpec, pipeline: dict[str, Any], *, is_pretrained: bool
) -> dict[str, Any]:
    """The fields in which a full model and stages differ. `pipeline` has the organiser's settings of that section."""
    if pipeline.get("stages", 1) == 1:
        if unused := pipeline.keys() - {"stages"}:
            raise UserError(f"pipeline.{min(unused)} is only for a model in stages; add --stages, or leave it out")
        return {"model" if isinstance(model, ModelSpec) else "transformers": model}
    if isinstance(model, TransformersSpec):
        raise UserError(
            f"transformers computes this {model.family} model, and cannot run its layers on different peers; leave out "
            "--stages and use --lora, or choose a plain Llama, Mistral, Qwen 2 or Qwen 3 model"
        )
    if is_pretrained and "skipping" not in pipeline:  # it has not learnt to do without some of its layers
        pipeline = {"skip_ratio": 0.0} | pipeline
    return {"kind": "stages", "model": model, "pipeline": PipelineSpec(**pipeline)}


def _with_context_for_sites(request: RunRequest, draft: Manifest, *, weights: Path | None) -> RunRequest:
    """The context of our own models is usually the sequence length, which leaves no room for longer conversations."""
    is_ours = not draft.transformers and (weights is None or is_own_model(weights))
    if not is_ours or "model.max_sequence_tokens" in (request.overrides or {}):
        return request
    context = max(draft.model.max_sequence_tokens, LOCAL_CONTEXT_TOKENS)
    return _with_overrides(
        request, {"model.max_sequence_tokens": context, "inner.sequence_tokens": draft.sequence_tokens}
    )


def _longest_sequence_to_choose(request: RunRequest, config: ModelSpec | TransformersSpec, weights: Path | None) -> int:
    """0 if the sequence length does not follow the data."""
    overrides = request.overrides or {}
    if "inner.sequence_tokens" in overrides:
        return 0
    if weights and is_own_model(weights) and isinstance(config, ModelSpec):  # its context grows with the length
        is_fixed = "model.max_sequence_tokens" in overrides or config.max_sequence_tokens >= MAX_CHOSEN_SEQUENCE_TOKENS
        return 0 if is_fixed else MAX_CHOSEN_SEQUENCE_TOKENS
    return int(overrides.get("model.max_sequence_tokens", config.max_sequence_tokens))


def _with_sequence_tokens(request: RunRequest, length: int) -> RunRequest:
    """A context that `_with_context_for_sites` has chosen grows too."""
    name = "model.max_sequence_tokens"
    context = {name: max(request.overrides[name], length)} if request.overrides and name in request.overrides else {}
    return _with_overrides(request, {"inner.sequence_tokens": length} | context)


def _with_overrides(request: RunRequest, settings: dict[str, Any]) -> RunRequest:
    return replace(request, overrides=(request.overrides or {}) | settings)


def _planned_state(
    model: ModelSpec | TransformersSpec, *, request: RunRequest, weights: Path | None, is_frozen: bool
) -> InitialStateSpec:
    """The initial state of a draft, with placeholders for its hashes and an estimate of its size."""
    if request.base_bits and not (is_frozen and weights):
        raise UserError(
            "--base-bits is for the frozen weights of a pretrained model; use it with --lora, or leave it out"
        )
    if weights is None and isinstance(model, ModelSpec):
        return InitialStateSpec(seed=request.seed, sha256=NO_HASH)
    quantizable = _quantizable_weights(model) if is_frozen else {}
    bits = request.base_bits or (4 if sum(map(Tensor.numel, quantizable.values())) >= MIN_QUANTIZED_WEIGHTS else 16)
    quantized_by: Literal["", "publisher", "init"] = "init" if bits == 4 else ""
    quantized = set(quantizable)
    if weights and (published := published_quantization(weights)):
        # bitsandbytes leaves out the experts, and gpt-oss has only those in 4 bits.
        quantized = {name for name, weight in quantizable.items() if (weight.ndim == 3) == (published == "mxfp4")}
        quantized_by = "publisher"
        if not is_frozen or request.base_bits == 16:
            remedy = "leave out --base-bits" if is_frozen else "add --lora 16"
            raise DataError(
                f"{weights} has weights in 4 bits, which cannot be changed; {remedy}, or use its version in 16 bits"
            )
    fields = quantization_fields(quantizable if quantized_by else {}, quantized=quantized)
    return InitialStateSpec(
        seed=request.seed,
        files=[NO_HASH] * (1 + model.num_layers if isinstance(model, ModelSpec) else 3),
        stored_bytes=round(2 * model.num_parameters - (2 - NF4_BYTES) * fields["num_quantized"]),
        **fields,
        pretrained=PretrainedSpec(dtype="bfloat16", quantized_by=quantized_by, blob=NO_HASH) if weights else None,
    )


def _quantizable_weights(model: ModelSpec | TransformersSpec) -> dict[str, Tensor]:
    if isinstance(model, TransformersSpec):
        return quantizable_weights(WrappedModel(model))
    with torch.device("meta"):
        return quantizable_weights(Transformer(model))


def _model_spec(
    config: ModelSpec | TransformersSpec, changes: dict[str, Any], *, is_pretrained: bool
) -> ModelSpec | TransformersSpec:
    if isinstance(config, TransformersSpec):
        if changes:
            raise UserError(
                f"model.{next(iter(changes))} cannot be set for a {config.family} model; change config.json in a copy of its "
                "folder, and use that with --from-scratch"
            )
        return config
    if is_pretrained and changes:
        raise UserError(
            f"model.{next(iter(changes))} cannot be changed, because the weights are given; leave it out, or start "
            "with --from-scratch"
        )
    return ModelSpec(**config.model_dump() | changes)


def with_initial_state(manifest: Manifest) -> Manifest:
    """A copy of the manifest with the hash of its random initial weights, which follow from its model and seed."""
    seed = manifest.initial_state.seed
    state = InitialStateSpec(seed=seed, sha256=initial_sha256(manifest.decoder, seed))
    return manifest.model_copy(update={"initial_state": state})


def run_data(request: RunRequest, progress: Progress = lambda doing, report: None) -> RunData:
    """The sources that a request names. For a `local` run, this is the source of the held-out set.

    Raises:
        UserError: a source does not exist, or the options contradict each other.
    """
    if request.memorize and request.heldout_tokens:
        raise UserError("--memorize holds nothing out, so it excludes --heldout-tokens; use only one")
    data = RunData(
        run_sources(request.data, request.heldout, memorize=request.memorize),
        reading=replace(request.reading, reads_pairs=request.has_dpo),
        max_chars=request.max_chars,
        heldout_tokens=request.heldout_tokens,
        run_tokens=request.length.tokens,
        progress=progress,
    )
    if request.own_data is not None:
        data.add_own(request.own_data)
    return data


def _encoder(draft: Manifest, tokenizer: Tokenizer, chat_template: str) -> Encoder:
    """A model without a chat template gets a simple one."""
    if tokenizer.vocab_size > draft.model.vocab_size:
        raise UserError(
            f"the tokenizer has {tokenizer.vocab_size} tokens, but the model only {draft.model.vocab_size}; use "
            "another model"
        )
    end_of_text = tokenizer.decode([tokenizer.eot_id], with_special=True)
    return Encoder(
        tokenizer=with_end_of_turn(tokenizer, chat_template) if chat_template else tokenizer,
        vocab_size=draft.model.vocab_size,
        chat_template=chat_template or simple_template(begin_of_text=tokenizer.begin_of_text, end_of_text=end_of_text),
        only_answers=draft.data.train_on == "answers",
        sequence_tokens=draft.inner.sequence_tokens,
    )


def take_section(overrides: dict[str, Any], section: str) -> dict[str, Any]:
    """Remove the settings of one section from `overrides`, and return them without the section's name."""
    names = [name for name in overrides if name.startswith(section + ".")]
    return {name.split(".", 1)[1]: overrides.pop(name) for name in names}


def _with_model_name(error: DataError, model: str, folder: Path | None) -> UserError:
    """The error with the model's name on the Hub instead of the folder to which it was downloaded."""
    is_downloaded = folder is not None and not os.path.isdir(model)
    return UserError(str(error).replace(str(folder), model) if is_downloaded else str(error))


def setting_error(error: ValidationError) -> UserError:
    """The error for the organiser about a wrong setting."""
    problem = error.errors(include_url=False, include_input=False)[0]
    section = [] if error.title.endswith("Manifest") else [error.title.removesuffix("Spec").lower()]
    where = ".".join([*section, *map(str, problem["loc"])])
    return UserError(f"setting {where}: {problem['msg'].removeprefix('Value error, ')}".replace("setting : ", ""))
