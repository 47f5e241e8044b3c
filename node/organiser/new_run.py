"""`llm-node init`: makes the manifest and the data of a new run from a model and some text.

The model is a preset, or a published one in Hugging Face's format. For a preset, a tokenizer is trained on the text.
Then the text is converted to tokens and divided into shards and a held-out set. The manifest contains hashes of the
initial weights, so that every peer can check that it starts from the same ones. All data is stored as blobs in the
organiser's home, from which the bootstrap node serves it.

Settings that the organiser leaves out come from node/organiser/defaults.py.
"""

import os
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Literal

from pydantic import ValidationError

from model.data.corpus import TextReport, iter_files, iter_stdlib, sample_texts
from model.data.shards import ShardIndex, build_dataset, token_dtype
from model.formats.huggingface import download, read_chat_template, read_config, read_tokenizer, read_weights
from model.initial_weights import initial_sha256
from model.presets import PRESETS
from model.tokenizer import END_OF_TEXT, Tokenizer, train_tokenizer
from node.organiser.defaults import inner_spec, sync_defaults
from protocol.blobs import BlobStore
from protocol.errors import DataError, UserError
from protocol.files import write_atomically
from protocol.identity import PeerId
from protocol.manifest import DataSpec, InitialStateSpec, Manifest, ModelSpec, PipelineSpec, SyncSpec, TokenizerSpec

SHARD_TOKENS = 1 << 19
"""With 16-bit tokens a shard has 1 MiB, which is one leaf of a blob."""
PIECE_SEQUENCES, LEAST_PIECE_TOKENS = 8, 2048
"""Long documents are spread over the shards in pieces. A piece is 8 sequences long, but at least 2,048 tokens. So at most one
sequence in eight contains a cut."""
TOKENIZER_SAMPLE_CHARS = 4 << 20
NO_HASH = "0" * 64


@dataclass(frozen=True, slots=True, kw_only=True)
class RunRequest:
    """The organiser's choices. Everything else has a default, which the manifest file shows and explains.

    Attributes:
        model: a preset, the folder of a published model, or its name on the Hugging Face Hub.
        from_scratch: whether to take only shape and tokenizer of a published model, and start from random weights.
        data: `stdlib`, `local`, or a folder.
        heldout: folder of held-out text for a `local` run.
        overrides: manifest settings by dotted name (`inner.lr`), as given with `--set`.
        max_chars: use at most this many characters of text; 0 means all.
        is_open: whether a bare address is enough to join.
    """

    name: str
    organiser: PeerId
    model: str
    from_scratch: bool = False
    data: str
    heldout: Path | None = None
    heldout_tokens: int = 1 << 13
    seed: int = 0
    max_chars: int = 0
    is_open: bool = False
    overrides: dict[str, Any] | None = None


def make_run(
    request: RunRequest, store: BlobStore, *, report: TextReport | None = None, private: Path | None = None
) -> Manifest:
    """Create and store the blobs of a run; returns its manifest, which is not signed yet.

    Args:
        report: receives which files of a data folder were read.
        private: folder for a second held-out set, which stays on this machine (see `private_text_file`).

    Raises:
        UserError: unknown or unusable model, unusable data, or settings that contradict each other.
    """
    folder = None
    try:
        if request.model not in PRESETS:
            folder = _model_folder(request.model, with_weights=False)
        config = PRESETS[request.model] if folder is None else read_config(folder)
        draft = _draft(request, config, is_pretrained=folder is not None and not request.from_scratch)
        chat_template = "" if folder is None else read_chat_template(folder)
        next(_texts(request, chat_template))  # finds unusable data before the slow steps. All text is read again later.
        if folder is None:
            sample = sample_texts(lambda: _texts(request, chat_template), TOKENIZER_SAMPLE_CHARS)
            tokenizer_json = train_tokenizer(sample, draft.model.vocab_size)
            end_of_text = END_OF_TEXT
        else:
            tokenizer_json, end_of_text = read_tokenizer(folder)
        tokenizer = Tokenizer(tokenizer_json, end_of_text=end_of_text)
        if tokenizer.vocab_size > draft.model.vocab_size:
            raise UserError(
                f"the tokenizer has {tokenizer.vocab_size} tokens, but the model only {draft.model.vocab_size}; use "
                "another model"
            )
        files: list[str] = []
        if folder is not None and not request.from_scratch:  # first, because preparing the data can take hours
            folder = _model_folder(request.model, with_weights=True)
            # Frozen weights need no more than 16 bits.
            parts = read_weights(folder, config, in_16_bits=draft.inner.lora_rank > 0)
            files = [str(store.put(part)) for part in parts]
        texts = _texts(request, chat_template, report)
        data = _store_data(draft, texts, tokenizer, store, private=private)
        spec = TokenizerSpec(blob=store.put(tokenizer_json), end_of_text=end_of_text, chat_template=chat_template)
        draft = draft.model_copy(update={"tokenizer": spec, "data": data})
        if not files:
            return with_initial_state(draft)
        return draft.model_copy(update={"initial_state": InitialStateSpec(seed=request.seed, files=files)})
    except DataError as error:
        is_downloaded = folder is not None and not os.path.isdir(request.model)
        raise UserError(str(error).replace(str(folder), request.model) if is_downloaded else str(error)) from None
    except ValidationError as error:
        raise _user_error(error) from None


def _model_folder(name: str, *, with_weights: bool) -> Path:
    """The folder of a published model, which is downloaded if `name` is no folder."""
    if os.path.isdir(name):  # `Path(name).is_dir()` would take an empty name for the current folder
        return Path(name)
    if "/" not in name or name.startswith((".", "/", "~")):
        raise UserError(
            f"no model {name!r}; choose one of {', '.join(PRESETS)}, a folder, or a name on the Hugging Face Hub"
        )
    return download(name, with_weights=with_weights)


def _draft(request: RunRequest, config: ModelSpec, *, is_pretrained: bool) -> Manifest:
    """The manifest with placeholders for its hashes. Wrong settings are found here, before the slow steps begin."""
    overrides = dict(request.overrides or {})
    kind: Literal["files", "stdlib", "local"] = "files"
    if request.data in ("stdlib", "local"):
        kind = "stdlib" if request.data == "stdlib" else "local"
    index = None if kind == "local" else NO_HASH
    has_context = "model.max_sequence_tokens" in overrides
    model = _model_spec(config, _section(overrides, "model"), is_pretrained=is_pretrained)
    inner = inner_spec(model, _section(overrides, "inner"), is_pretrained=is_pretrained)
    if not is_pretrained and not has_context:  # exported models must not claim a longer context than they have learnt
        model = model.model_copy(update={"max_sequence_tokens": inner.sequence_tokens})
    # A published model has not learnt to do without some of its layers.
    pipeline = PipelineSpec(**({"skip_ratio": 0.0} if is_pretrained else {}) | _section(overrides, "pipeline"))
    sync = _section(overrides, "sync")
    draft = Manifest(
        name=request.name,
        organiser=request.organiser,
        is_open=request.is_open,
        model=model,
        tokenizer=TokenizerSpec(blob=NO_HASH),
        data=DataSpec(kind=kind, index=index, heldout=NO_HASH, heldout_tokens=request.heldout_tokens, train_tokens=0),
        inner=inner,
        sync=SyncSpec(**sync),
        pipeline=pipeline,
        initial_state=InitialStateSpec(seed=request.seed, files=[NO_HASH] * (1 + model.num_layers))
        if is_pretrained
        else InitialStateSpec(seed=request.seed, sha256=NO_HASH),
    )
    if overrides:
        raise UserError(
            f"--set cannot change {next(iter(overrides))!r}; choose a field of model, inner, sync or pipeline"
        )
    return draft.model_copy(update={"sync": SyncSpec(**sync_defaults(draft) | sync)})


def _model_spec(config: ModelSpec, changes: dict[str, Any], *, is_pretrained: bool) -> ModelSpec:
    if is_pretrained and changes:
        raise UserError(
            f"model.{next(iter(changes))} cannot be changed, because the weights are given; leave it out, or start "
            "with --from-scratch"
        )
    return ModelSpec(**config.model_dump() | changes)


def with_initial_state(manifest: Manifest) -> Manifest:
    """A copy of the manifest with the hash of its random initial weights, which follow from its model and seed."""
    seed = manifest.initial_state.seed
    state = InitialStateSpec(seed=seed, sha256=initial_sha256(manifest.model, seed))
    return manifest.model_copy(update={"initial_state": state})


def _texts(request: RunRequest, chat_template: str, report: TextReport | None = None) -> Iterator[str]:
    if request.data == "local" and request.heldout is None:
        raise UserError(
            "a run with --data local needs text for testing the model; name a folder of public text with --heldout"
        )
    if request.data != "local" and request.heldout is not None:
        raise UserError("--heldout is only for a run with --data local; other runs keep a part of --data for testing")
    if not request.data:  # `--data "$UNSET"` must not publish the current folder, which is Path("")
        raise UserError("--data is empty; name a folder of text, or `stdlib`")
    folder = request.heldout or Path(request.data)
    documents = iter_stdlib() if request.data == "stdlib" else iter_files(folder, report, chat_template=chat_template)
    left = request.max_chars or None
    for text in documents:
        yield text[:left]
        if left is not None and (left := left - len(text)) <= 0:
            return


def _store_data(
    draft: Manifest, texts: Iterable[str], tokenizer: Tokenizer, store: BlobStore, *, private: Path | None
) -> DataSpec:
    kind = draft.data.kind
    vocab_size = draft.model.vocab_size
    shards, heldout = build_dataset(
        texts,
        tokenizer,
        vocab_size=vocab_size,
        shard_tokens=0 if kind == "local" else SHARD_TOKENS,
        heldout_tokens=draft.data.heldout_tokens,
        extra_tokens=0 if private is None else draft.data.heldout_tokens,
        piece_tokens=max(PIECE_SEQUENCES * draft.inner.sequence_tokens, LEAST_PIECE_TOKENS),
    )
    width = token_dtype(vocab_size).itemsize
    heldout_tokens = draft.data.heldout_tokens
    heldout, secret = heldout[: width * heldout_tokens], heldout[width * heldout_tokens :]
    if private is not None and len(secret) > width * draft.inner.sequence_tokens:
        try:
            write_atomically(private_text_file(private, store.put(heldout)), [secret])
        except OSError as error:
            raise UserError(f"cannot write in {private}: {error.strerror}; free some space there") from None
    if kind == "local":
        return DataSpec(kind=kind, heldout=store.put(heldout), heldout_tokens=heldout_tokens, train_tokens=0)
    entries = [(str(store.put(shard)), len(shard) // width) for shard in shards]
    if entries[0][1] <= draft.inner.sequence_tokens:
        raise UserError("there is too little text for training and for a held-out set; add more files")
    return DataSpec(
        kind=kind,
        index=store.put(ShardIndex(tuple(entries)).pack()),
        heldout=store.put(heldout),
        heldout_tokens=heldout_tokens,
        train_tokens=sum(tokens for _, tokens in entries),
    )


def private_text_file(folder: Path, heldout: str) -> Path:
    """The file with the tokens on which checkpoints are checked, for the run whose public held-out set is the blob `heldout`.

    An attacker could train on the public set, so that bad weights seem good.
    """
    return folder / f"{heldout}.tokens"


def _section(overrides: dict[str, Any], section: str) -> dict[str, Any]:
    """Remove the settings of one section from `overrides`, and return them without the section's name."""
    names = [name for name in overrides if name.startswith(section + ".")]
    return {name.split(".", 1)[1]: overrides.pop(name) for name in names}


def _user_error(error: ValidationError) -> UserError:
    problem = error.errors(include_url=False, include_input=False)[0]
    section = [] if error.title == "Manifest" else [error.title.removesuffix("Spec").lower()]
    where = ".".join([*section, *map(str, problem["loc"])])
    return UserError(f"setting {where}: {problem['msg'].removeprefix('Value error, ')}".replace("setting : ", ""))
