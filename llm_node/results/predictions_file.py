"""The file of `llm-node evaluate --predictions`: one line of JSON for each scored conversation."""

import json
import os
from collections.abc import Iterable
from pathlib import Path

from llm_node.results.scores import AnswerScore
from protocol.errors import UserError
from protocol.helpers.atomic_files import write_atomically

_BEGINNING = b'{"run": '


def check_predictions_file(path: Path) -> None:
    """Raise UserError unless the file can be written, and is new, empty, or has earlier predictions."""
    try:
        if os.path.lexists(path) and not (path.is_file() and _has_predictions(path)):
            raise UserError(f"{path} exists, and has no earlier predictions; name a new file with --predictions")
        is_new = not path.exists()
        path.open("ab").close()
        if is_new:
            path.unlink()
    except OSError as error:
        raise _write_error(path, error) from None


def _has_predictions(path: Path) -> bool:
    with path.open("rb") as file:
        line = file.readline(1 << 24)
    return not line or (line.startswith(_BEGINNING) and b', "prediction": ' in line)


def write_predictions(path: Path, scores: Iterable[tuple[str, str, AnswerScore]]) -> None:
    """Write the predictions of each score, which comes after the id of its run and the name of its data. Raises UserError."""
    rows = (
        {
            "run": run,
            "data": data,
            "prompt": prediction.question.messages[-1]["content"],
            "expected": prediction.expected,
            "prediction": prediction.answer,
            "is_correct": prediction.is_correct,
            "reasoning": prediction.reasoning,
            "messages": prediction.question.messages,
        }
        for run, data, score in scores
        for prediction in score.predictions
    )
    try:
        write_atomically(path, (json.dumps(row, ensure_ascii=False).encode(errors="replace") + b"\n" for row in rows))
    except OSError as error:
        raise _write_error(path, error) from None


def _write_error(path: Path, error: OSError) -> UserError:
    return UserError(f"cannot write {path}: {error.strerror}; name another file with --predictions")
