"""Says in an export which run has trained it, so that a run that continues it holds out no trained example.

The mark is a comment in the model card, which also goes to the Hub. It has no hash of any example, because anyone could
test guesses against that. The examples stay in the home of the marked run (bootstrap/creation/ancestors.py).
"""

import contextlib
import hashlib
import re
from pathlib import Path
from typing import NamedTuple

from model.data.reading.folders import EXPORT_RECORD
from model.formats.pretrained_files import CARD_FILE
from protocol.run.manifest import DataSpec

_COMMENT = "<!-- Keep this line to train the model further with llm-node: run={} train_tokens={} heldout_tokens={} split={} -->"
_MARK = re.compile(_COMMENT.format("([0-9a-f]{64})", "([0-9]{1,19})", "([0-9]{1,7})", "([0-9a-f]*)"))
_RUN = re.compile(r'(?:These are the weights after round [0-9]+ of run `|"identity": ")([0-9a-f]{64})')
"""The card's text and the export's hidden record name the run too."""


class RunMark(NamedTuple):
    """The run that has trained some weights.

    Attributes:
        run: its id; empty if that is unknown.
        train_tokens: the size of its training set; 0 if `heldout_tokens` is.
        heldout_tokens: the size of its public held-out set; 0 if it has none, or if that is unknown.
        split: its `split_hash`, if neither it nor any of its ancestors has trained that set; otherwise empty.
    """

    run: str = ""
    train_tokens: int = 0
    heldout_tokens: int = 0
    split: str = ""

    def comment(self) -> str:
        """The line for the model card."""
        return _COMMENT.format(*self)


def split_hash(data: DataSpec) -> str:
    """A hash of the training set and the held-out set. It reveals no example, because computing it needs all of them."""
    return hashlib.sha256(f"{data.index} {data.heldout}".encode()).hexdigest()[:16]


def read_mark(folder: Path) -> RunMark | None:
    """None if nothing shows that this folder is one of our exports."""
    text = ""
    for name in (EXPORT_RECORD, CARD_FILE):
        with contextlib.suppress(OSError):
            text += (folder / name).read_text(encoding="utf-8", errors="replace")
    if marks := _MARK.findall(text):
        run, train_tokens, heldout_tokens, split = marks[-1]  # the card may quote a system prompt before it
        return RunMark(run, int(train_tokens), int(heldout_tokens), split)
    return RunMark(found[1]) if (found := _RUN.search(text)) else None
