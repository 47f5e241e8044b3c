"""How `train` or `Host` has made a run. bootstrap/saved_run.py uses this to recognise the run again."""

from pathlib import Path
from typing import Any, Literal

from pydantic import BaseModel

from node.storage.layout import RunFile
from protocol.helpers.state_files import load_state, write_state

CONFIG_FILE = "train.toml"
"""The file of an export that has the options of its run."""
CONFIG_HEADING = "# The options of the llm-node run"
"""The beginning of that file. A user's own file may have the same name."""


class RunOrigin(BaseModel):
    """The content of `RunFile.ORIGIN`.

    Attributes:
        options: only those that the user has given, so a new option is no change. A hash of the contents stands for a path.
        stamp: a hash of the options with the files' paths, sizes and times. While it stays, no file is hashed again.
        paths: the absolute paths of the data on this machine.
        config: the options of `train` for `CONFIG_FILE`, by their names; None if another command or version made the run.
    """

    command: Literal["train", "host"]
    options: dict[str, Any] = {}
    stamp: str = ""
    paths: list[str] = []
    config: dict[str, Any] | None = None

    @property
    def lacks_options(self) -> bool:
        """Whether the options are unknown. `train` always has a model and data, but a script may give no option."""
        return self.command == "train" and not self.options


def read_origin(folder: Path) -> RunOrigin | None:
    """None if another command has made the run in this folder. Raises OSError if the file cannot be read."""
    consequence = "`train` and `Host` no longer find this run"
    return load_state(folder / RunFile.ORIGIN, RunOrigin.model_validate_json, consequence=consequence)


def write_origin(folder: Path, origin: RunOrigin) -> None:
    """Raises OSError if the file cannot be written."""
    write_state(folder / RunFile.ORIGIN, origin.model_dump_json(indent=1).encode())
