"""The part of a peer's local data on which it measures the loss, and the losses of the snapshots on it.

The tokens and the questions are also stored in the run's folder, for `export` and `evaluate`. That file is not a blob, so no other
node can download it.
"""

import hashlib
from dataclasses import dataclass, field
from pathlib import Path

from model.data.shards import Tokens, decode_tokens
from node.storage.layout import RunFile, peer_folder
from protocol.errors import DataError
from protocol.helpers.state_files import load_state, remove_state, write_state
from protocol.run.manifest import Manifest
from protocol.run.records import MAX_LOCAL_LOSSES, MAX_LOSS, ROOT_PREFIX_CHARS, LocalLosses

_NUM_NEWEST = 8
"""If a record has no room for all losses, these stay, and of the others the lowest ones."""


@dataclass(frozen=True)
class LocalHeldout:
    """`name` replaces `Manifest.evaluation_set` in messages. `losses` are those of `LocalLosses`, oldest first."""

    name: str
    tokens: Tokens
    sequence_tokens: int
    """The length of this site's sequences."""
    questions: bytes = b""
    """The conversations among `tokens`, for `read_questions`."""
    losses: dict[str, float] = field(default_factory=dict)

    @property
    def digest(self) -> str:
        """Tells whether the owner has changed the data since a checkpoint. It must not be published."""
        return hashlib.sha256(self.tokens.tobytes()).hexdigest()

    def add_loss(self, root: str, loss: float) -> LocalLosses:
        """Note the loss of a snapshot, and return all losses for this peer's record."""
        # A member can craft weights whose loss encodes tokens of this data. Each further digit would reveal more.
        self.losses[root[:ROOT_PREFIX_CHARS]] = round(loss, 3) if loss < MAX_LOSS else MAX_LOSS  # also for NaN
        while len(self.losses) > MAX_LOCAL_LOSSES:
            del self.losses[max([*self.losses][:-_NUM_NEWEST], key=self.losses.__getitem__)]
        return LocalLosses(num_tokens=int((self.tokens >= 0).sum()), losses=self.losses)


def write_local_heldout(folder: Path, heldout: LocalHeldout | None) -> None:
    """Replace or delete the file in the folder of a run. Raises OSError if that fails."""
    if heldout is None:
        remove_state(folder / RunFile.LOCAL_HELDOUT)
    else:
        header = f"{heldout.name}\n{heldout.sequence_tokens}\n".encode()
        write_state(folder / RunFile.LOCAL_HELDOUT, header + heldout.questions + b"\0" + heldout.tokens.tobytes())


def read_local_heldout(folder: Path, manifest: Manifest) -> LocalHeldout | None:
    """The held-out set of this home's peer, which may be the one inside `train`; None if there is none."""

    def parse(content: bytes) -> LocalHeldout:
        name, length, data = content.split(b"\n", 2)
        questions, tokens = data.split(b"\0", 1)  # JSON has no NUL
        return LocalHeldout(name.decode(), decode_tokens(tokens, manifest.model.vocab_size), int(length), questions)

    inside_train = peer_folder(folder)
    try:
        path = (inside_train if inside_train.exists() else folder) / RunFile.LOCAL_HELDOUT
        return load_state(path, parse, consequence="the loss is measured on public text")
    except OSError, DataError:
        return None
