"""Streams a dataset from the Hugging Face Hub with the `datasets` library.

A dataset is written as `owner/name`, optionally followed by `,config=NAME` and `,split=NAME`.
"""

import gc
import re
import time
from collections.abc import Generator, Iterator
from typing import Any

from model.data.documents import Document
from model.data.reading.columns import Row
from model.data.reading.options import ReadOptions
from model.data.reading.parquet_rows import require_extra, without_absent_fields
from model.data.reading.records import read_records
from model.data.reading.report import ReadReport, UnusableFileError
from protocol.helpers.safe_text import escaped

HUB_NAME = re.compile(r"\w[\w.-]*/\w[\w.-]*(,(config|split)=[^,:]+){0,2}", re.ASCII)
_NUM_NAMES_SHOWN = 12
_ARROW_STOP_S = 0.3


def read_hub(name: str, report: ReadReport, *, reading: ReadOptions) -> Iterator[Document]:
    """The documents of a dataset. Its stored size is not known, so `report.total_bytes` is not set.

    Raises:
        UnusableFileError: the dataset cannot be found or read.
    """
    require_extra("datasets", f"reading {name} from the Hugging Face Hub")
    start_bytes = report.done_bytes - report.num_bytes
    rows = _rows(name)
    try:
        for document in read_records(rows, name, report, reading=reading, is_named=True):
            report.done_bytes = start_bytes + report.num_bytes
            yield document
    except BaseException:
        # Arrow's threads abort the process if they still use a Python file at its exit. They cannot be joined.
        rows.close()
        gc.collect()
        time.sleep(_ARROW_STOP_S)
        raise


def _rows(name: str) -> Generator[Row, None, None]:
    try:
        for number, row in enumerate(_open(name), 1):
            yield number, without_absent_fields(row)
    except UnusableFileError:
        raise
    except Exception as error:  # `datasets` passes on the errors of its HTTP library and of every format's reader
        raise UnusableFileError(_explained(error)) from None


def _open(name: str) -> Any:
    import datasets

    repository, *options = name.split(",")
    chosen = dict(option.split("=", 1) for option in options)
    datasets.disable_progress_bars()
    splits = datasets.load_dataset(repository, chosen.get("config"), streaming=True)
    split = chosen.get("split", "train")
    if split not in splits:
        names = escaped(", ".join(list(splits)[:_NUM_NAMES_SHOWN]))
        raise UnusableFileError(f"no split {split}; add ,split=NAME to its name, with one of: {names}")
    return splits[split].decode(False) if splits[split].features else splits[split]  # images and sounds stay encoded


def _explained(error: Exception) -> str:
    message = " ".join(str(error).split()) or type(error).__name__
    if "Config name is missing" in message or "BuilderConfig" in message:
        names = escaped(message.partition("[")[2].partition("]")[0].replace("'", ""), 200)
        return f"no such config, or none was chosen; add ,config=NAME to its name, with one of: {names}"
    if "is a gated dataset" in message or type(error).__name__ == "GatedRepoError":
        return "it needs its owner's permission; ask for it on huggingface.co, then run `hf auth login`"
    if type(error).__name__ in ("DatasetNotFoundError", "RepositoryNotFoundError"):
        return "neither a path nor a dataset on the Hugging Face Hub; check its spelling, or run `hf auth login`"
    return f"reading from the Hugging Face Hub failed ({escaped(message, 200)}); try again, or download its files"
