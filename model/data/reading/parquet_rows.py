"""Reads the rows of parquet files with pyarrow, a few at a time even if a row group is huge."""

from collections.abc import Iterator
from typing import IO, Any

from model.data.reading.arrow_values import ArrowValues
from model.data.reading.columns import Row
from model.data.reading.conversations import CONVERSATION_COLUMNS, MEDIA_COLUMNS, PAIR_COLUMNS
from model.data.reading.options import ReadOptions
from model.data.reading.report import ReadReport, UnusableFileError
from protocol.errors import DataError
from protocol.helpers.install_hints import require_package

_BATCH_BYTES = 1024 * 1024
_MAX_BATCH_ROWS = 256


def require_extra(package: str, purpose: str) -> None:
    """Raises a `DataError` if a package of the extra `data` is missing."""
    require_package(package, extra="data", purpose=purpose, error=DataError)


def parquet_rows(file: IO[bytes], report: ReadReport, *, progress: range, reading: ReadOptions) -> Iterator[Row]:
    """The rows of a file.

    Args:
        progress: `report.done_bytes` moves through this range.

    Raises:
        UnusableFileError: the file is damaged.
    """
    import pyarrow
    import pyarrow.parquet

    try:
        # Without these two settings, pyarrow loads a whole row group.
        table = pyarrow.parquet.ParquetFile(file, buffer_size=_BATCH_BYTES, pre_buffer=False)
        num_rows = table.metadata.num_rows
        num_bytes = sum(table.metadata.row_group(group).total_byte_size for group in range(table.num_row_groups))
        batch_size = max(1, min(_MAX_BATCH_ROWS, _BATCH_BYTES * num_rows // max(1, num_bytes)))
        # Images, sounds and dates are slow to convert, and cannot be the text. But an answer can be a date or have one, and
        # a conversation with an image must be recognised.
        columns = [
            column.name
            for column in table.schema_arrow
            if column.name.lower() in reading.named_columns | PAIR_COLUMNS or not _is_media_or_date(column.type)
        ]
        if not CONVERSATION_COLUMNS.isdisjoint(table.schema_arrow.names):
            columns += sorted(MEDIA_COLUMNS.intersection(table.schema_arrow.names) - set(columns))
        values = ArrowValues(table.schema_arrow, reading)
        number = 0
        for group in range(table.num_row_groups):
            for batch in table.iter_batches(batch_size, [group], columns, use_threads=False):
                report.done_bytes = progress.start + len(progress) * (number + len(batch)) // max(1, num_rows)
                for row in batch.to_pylist(maps_as_pydicts="strict"):
                    number += 1
                    yield number, values.restore(row)
    except pyarrow.ArrowException, OSError, ValueError, KeyError, OverflowError:
        raise UnusableFileError("the parquet data is damaged or cut off; download or write it again") from None


def _is_media_or_date(kind: Any) -> bool:
    from pyarrow import types

    if types.is_struct(kind):
        return any(_is_media_or_date(field.type) or "binary" in str(field.type) for field in kind)
    return bool(types.is_temporal(kind))
