"""Describes the published model that a run starts from, so that every peer can export the result like its source."""

import os
from pathlib import Path

from model.formats.huggingface import read_dtype, read_licence
from model.formats.published_files import PublishedFiles
from node.runtime.home import base_path_file
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.helpers.state_files import write_state
from protocol.run.manifest import InitialStateSpec, PublishedSpec


def with_description(
    state: InitialStateSpec, *, model: str, folder: Path, context_tokens: int, store: BlobStore, private: Path | None
) -> InitialStateSpec:
    """A copy of `state` that describes the model, whose small files are stored as a blob.

    Args:
        model: what the organiser gave as `--model`.
        folder: has the model's files.
        context_tokens: the run's context, which may be longer than the model's was.
        private: the model's path or name is noted here. The manifest is public, so it does not get the path.

    Raises:
        UserError: the model's files cannot be used, or the path cannot be noted.
    """
    is_local = os.path.isdir(model)
    published = PublishedSpec(
        name="" if is_local else model,
        dtype=read_dtype(folder),
        licence=read_licence(folder),
        blob=store.put(PublishedFiles.read(folder, is_private=is_local).with_context(context_tokens).pack()),
    )
    state = state.model_copy(update={"published": published})
    if private is not None:
        try:
            write_state(base_path_file(private, state), os.fsencode(folder.resolve() if is_local else model))
        except OSError as error:
            raise UserError(f"cannot write in {private}: {error.strerror}; free some space there") from None
    return state
