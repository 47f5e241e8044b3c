"""Tokenises a volunteer's local data. The tokens stay in memory, so no copy of the text is left on the disk."""

from pathlib import Path

import numpy as np

from model.data.encoding import Encoded, Encoder
from model.data.reading.options import ReadOptions
from model.data.reading.report import ReadReport
from model.data.reading.sources import Source, read_source
from model.data.shards import Tokens
from model.data.token_counts import TokenCounts
from model.data.tokenizer import Tokenizer
from protocol.errors import DataError
from protocol.run.manifest import Manifest

MAX_TOKENS_PER_BYTE = 2
"""Real tokenizers make at most about one token of a byte. A hostile one could repeat the volunteer's text, which would
defeat `--noise` (docs/privacy.md)."""
_MAX_ADDED_TOKENS = 16


def run_encoder(manifest: Manifest, tokenizer: Tokenizer) -> Encoder:
    """Tokenises other data in the same way as `init` has tokenised that of the run."""
    return Encoder(
        tokenizer=tokenizer,
        vocab_size=manifest.model.vocab_size,
        chat_template=manifest.tokenizer.chat_template,
        only_answers=manifest.data.train_on == "answers",
        sequence_tokens=manifest.inner.sequence_tokens,
    )


def read_local_data(
    path: Path, manifest: Manifest, tokenizer_json: bytes, *, reading: ReadOptions
) -> tuple[Tokens, str]:
    """The tokens of a file or folder without duplicates and prefixes, and what was read, repaired and skipped, in one line.

    Raises:
        DataError: there is too little usable text, or the run's tokenizer or chat template exceeds a limit.
    """
    encoder = run_encoder(manifest, Tokenizer.of_run(tokenizer_json, manifest.tokenizer))
    source = Source(str(path.absolute()))
    report = ReadReport()
    counts = TokenCounts()
    documents: dict[bytes, Encoded] = {}
    for document in encoder.encode(read_source(source, report, reading=reading), report, name=source.name):
        if len(document.tokens) > MAX_TOKENS_PER_BYTE * document.num_bytes + _MAX_ADDED_TOKENS:
            raise DataError(
                f"the run's tokenizer makes {len(document.tokens):,} tokens from {document.num_bytes:,} bytes of your "
                "text, so it may repeat the text; join another run"
            )
        counts.add(document, is_duplicate=document.digest in documents)
        documents.setdefault(document.digest, document)
    prefixes = {prefix for document in documents.values() for prefix in document.hashes.prefixes}
    for document in [each for each in documents.values() if each.hashes.whole in prefixes]:
        counts.drop_prefix(documents.pop(document.digest))
    if counts.num_tokens <= manifest.inner.sequence_tokens:
        raise DataError(
            f"{path} has only {counts.num_tokens:,} tokens, but more than {manifest.inner.sequence_tokens:,} are needed; "
            + " | ".join(["add text", *report.skipped_lines()[:2]])
        )
    lines = [*report.lines(), *counts.lines(), *report.losses.warnings(source.name)]
    return np.concatenate([each.tokens for each in documents.values()]), "; ".join(lines)
