"""The organiser's note on the runs that a run continues, and on whether they may have trained its held-out set."""

import contextlib
import os
from pathlib import Path

from pydantic import BaseModel

from model.formats.run_mark import RunMark, read_mark, split_hash
from node.storage.layout import RunFile, base_path_file, lineage_file
from node.storage.private_files import find_private_file
from protocol.errors import UserError
from protocol.helpers.state_files import read_state, write_state
from protocol.run.manifest import Manifest


class Lineage(BaseModel):
    """The content of `OrganiserFile.LINEAGE`.

    Attributes:
        parents: the ids of the runs that have trained the initial weights and adapters. An unknown one is empty.
        doubt: why the held-out set may have been trained; empty if it was not.
    """

    parents: list[str] = []
    doubt: str = ""

    @property
    def reason(self) -> str:
        """The doubt for a message."""
        return f"the initial model may have been trained on these examples, and {self.doubt}"

    @property
    def warning(self) -> str:
        """The line that stands beside each held-out score; empty without a doubt."""
        return self.doubt and (
            f"warning: Held-out scores may be too good: {self.reason}. "
            "Test it on new examples with `llm-node evaluate --data FILE`."
        )


def write_lineage(private: Path, manifest: Manifest, lineage: Lineage) -> None:
    """Raises UserError if the folder `private` cannot be written."""
    try:
        write_state(lineage_file(private, manifest), lineage.model_dump_json().encode())
    except OSError as error:
        raise UserError(f"cannot write in {private}: {error.strerror}; free some space there") from None


def read_lineage(folder: Path, manifest: Manifest) -> Lineage:
    """The lineage of the run in this folder. Without a note, its initial adapters and its base show whether it has parents."""
    with contextlib.suppress(OSError, ValueError):
        return Lineage.model_validate_json(_read_private(folder, lineage_file(folder, manifest).name))
    parents = [""] if manifest.initial_state.adapters else []
    with contextlib.suppress(OSError):
        base = os.fsdecode(_read_private(folder, base_path_file(folder, manifest.initial_state).name))
        parents += [mark.run] if os.path.isabs(base) and (mark := read_mark(Path(base))) else []
    is_in_doubt = bool(parents) and not manifest.data.memorizes
    return Lineage(parents=parents, doubt="this home has no record of a check for that" * is_in_doubt)


def _read_private(folder: Path, name: str) -> bytes:
    with contextlib.suppress(FileNotFoundError):
        return read_state(folder / RunFile.PRIVATE / name)
    if (file := find_private_file(folder.parents[1], name)) is None:
        raise FileNotFoundError(name)
    return read_state(file)


def mark_of(manifest: Manifest, lineage: Lineage) -> RunMark:
    """The mark for an export of this run."""
    if manifest.evaluation_set != "held-out":
        return RunMark(manifest.run_id)
    data = manifest.data
    return RunMark(manifest.run_id, data.train_tokens, data.heldout_tokens, "" if lineage.doubt else split_hash(data))
