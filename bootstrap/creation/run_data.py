"""The data part of `llm-node init`: reads the sources, and stores them as shards and a held-out set."""

import contextlib
import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import zip_longest
from pathlib import Path

from bootstrap.creation.ancestors import Ancestors
from bootstrap.creation.data_defaults import (
    HELDOUT_TOKENS,
    MIN_SOURCE_SAMPLE_TOKENS,
    choose_sample_tokens,
    choose_sequence_tokens,
    length_for_longest,
    length_with_margin,
    local_sequence_tokens,
)
from bootstrap.creation.heldout_set import HeldoutChooser, HeldoutPart, HeldoutSource
from bootstrap.creation.large_data import PartsJob, first_fraction
from bootstrap.creation.memorizing import MAX_ADVISED_TOKENS, complete_shard, is_too_small_to_hold_out, training_sample
from bootstrap.creation.run_length import LARGE_DATA_TOKENS, RunLength
from bootstrap.creation.run_sources import RunSource
from bootstrap.creation.source_reader import Progress, SourceReader, SourceResult
from model.data.batches import has_sequence
from model.data.dataset import add_training_chunks, make_shards, training_tokens
from model.data.encoding import Encoder
from model.data.local_data import run_encoder
from model.data.mixing import MAX_EPOCHS, training_sizes
from model.data.overlap import PASSAGE_TOKENS, HeldoutFilter, find_overlap
from model.data.questions import join_questions
from model.data.reading.options import ReadOptions
from model.data.reading.records import check_columns_were_read
from model.data.reading.report import ReadReport
from model.data.reading.sources import Source
from model.data.shards import ShardIndex, between_boundaries, decode_tokens, token_dtype
from model.data.token_file import TokenFile, temporary_token_file
from model.data.tokenizer import Tokenizer
from model.data.trained_before import HeldoutCandidates
from node.storage.layout import private_text_file
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.helpers.routine_lines import Routine
from protocol.helpers.safe_text import escaped
from protocol.helpers.state_files import read_state, write_state
from protocol.identity import BlobId
from protocol.run.data_plan import DataPart
from protocol.run.manifest import DataSpec, Manifest, SourceSpec
from protocol.run.step_rule import with_sequence_tokens
from protocol.run.work_units import WorkUnits

SHARD_TOKENS = 1 << 19
"""With 16-bit tokens a shard has 1 MiB, which is one leaf of a blob."""
CHUNK_SEQUENCES = 8
MIN_CHUNK_TOKENS = 2048
"""Long documents are spread over the shards in chunks. A chunk is 8 sequences long, but at least 2,048 tokens. So at most one
sequence in eight contains a cut."""
TOKENIZER_SAMPLE_CHARS = 4 << 20
_EXAMPLE_CHARS = 60
_MAX_REFUSAL_LINES = 8
_TOO_LITTLE = "there is too little text for training besides the held-out set; add text, or hold out less"


class RunData:
    """The sources of a new run.

    Args:
        max_chars: each source is read only up to this many characters; 0 for no limit.
        heldout_tokens: 0 if the size follows the data.
        run_tokens: the length of the run, if it is given in tokens.
    """

    def __init__(
        self,
        sources: Sequence[RunSource],
        *,
        reading: ReadOptions,
        max_chars: int,
        heldout_tokens: int,
        run_tokens: int | None,
        progress: Progress,
    ) -> None:
        self._heldout_tokens = heldout_tokens
        self._reading = reading
        self._max_chars = max_chars
        self.progress = progress
        self.job: PartsJob | None = None
        """Set by `store` if it has prepared only a first part."""
        self._run_tokens = run_tokens or math.inf
        self.ancestors = Ancestors()
        """Set it before `store`."""
        self._untrained: dict[bytes, int] | None = None
        """See `HeldoutChooser.untrained`."""
        self._held_out_before = set[bytes]()
        self.stored_sequence_tokens = 0
        """Set by `store`. It exceeds the draft's length if a conversation is longer than those that were measured."""
        self._usual_tokens = 0
        """The sequence length before it was raised for the longest conversations; 0 if it was not."""
        self.results: list[SourceResult] = []
        """One for each source. `store` fills them in."""
        for number, use in enumerate(sources, 1):
            name = use.source.name
            is_taken = any(result.name == name for result in self.results)
            self.results.append(SourceResult(name=f"{name[:120]} ({number})" if is_taken else name, use=use))
        self._readers = [
            SourceReader(result, reading=reading, max_chars=max_chars, progress=progress) for result in self.results
        ]
        self._trained = [reader for reader in self._readers if reader.result.use.is_trained]
        """Trained sources come first, so an index in this list is also the source's number in the `TokenFile`."""
        self._weights = [reader.source.weight for reader in self._trained if reader.source.weight is not None]
        self.own: SourceReader | None = None
        self.notes: list[str] = []
        """Lines for the report that concern all sources."""
        self.num_trained_examples = 0
        self.num_heldout_examples = 0
        """Conversations and texts in both held-out sets. A text of which only a part is held out counts as trained."""

    @property
    def source_epochs(self) -> float:
        """How often the stored shards contain the source that mixing repeats most."""
        return max([1.0, *(result.epochs for result in self.results)])

    def add_own(self, path: str) -> None:
        """Add the organiser's local data. It is checked and measured, but no blob and no tokenizer is made of it."""
        result = SourceResult(name="your data", use=RunSource(Source(path), is_trained=True, is_tested=False))
        self.own = SourceReader(result, reading=self._reading, max_chars=0, progress=self.progress)

    def check(self, encoder: Encoder) -> None:
        """Find unusable sources before the slow steps.

        Raises:
            DataError: a source has no document that can be trained on.
        """
        for reader in filter(None, [*self._readers, self.own]):
            reader.check(encoder)

    def has_reasoning(self) -> bool | None:
        """Whether the first conversations of the trained data have reasoning; None if they do not show it.

        Other sites may have data with reasoning, so a run on local data never gives False.
        """
        readers = self._trained or [reader for reader in (*self._readers, self.own) if reader]
        found = {reader.has_reasoning() for reader in readers}
        if True in found:
            return True
        return False if False in found and self._trained else None

    def tokenizer_sample(self) -> list[str]:
        """A few megabytes of text on which to train a tokenizer. Only a `local` run takes it from a held-out source."""
        sample: list[str] = []
        readers = self._trained or self._readers
        weights = self._weights or [1.0] * len(readers)
        for reader, weight in zip(readers, weights, strict=True):
            sample += reader.texts(math.ceil(TOKENIZER_SAMPLE_CHARS * weight / sum(weights)))
        return sample

    def conversation_tokens(self, encoder: Encoder) -> list[list[int]]:
        """For each source, the lengths of a sample of its conversations."""
        return [reader.survey(encoder).conversation_tokens for reader in [*self._readers, self.own] if reader]

    def sequence_tokens(self, encoder: Encoder, *, is_from_scratch: bool, earlier_tokens: int) -> int:
        """The sequence length that suits the data. It exceeds the encoder's only for answers that would be dropped."""
        own = [self.own] if self.own else []
        lengths = self.conversation_tokens(encoder)
        if self._trained or own:
            length = choose_sequence_tokens(
                min(sum(reader.survey(encoder).num_tokens for reader in self._trained + own), self._run_tokens),
                context_tokens=int(encoder.sequence_tokens),
                is_from_scratch=is_from_scratch,
                earlier_tokens=earlier_tokens,
                conversation_tokens=lengths,
            )
        else:
            length = earlier_tokens or local_sequence_tokens(self._run_tokens)
        if not self._trained:
            length = max(length, length_with_margin(lengths))
        length = min(length, int(encoder.sequence_tokens))
        longest = max(reader.longest_tokens(replace(encoder, sequence_tokens=length)) for reader in self._readers)
        return self._raised_length(length, longest_tokens=longest, encoder=encoder)

    def _raised_length(self, length: int, *, longest_tokens: int, encoder: Encoder) -> int:
        raised = length_for_longest(length, longest_tokens=longest_tokens, context_tokens=encoder.max_sequence_tokens)
        self._usual_tokens = self._usual_tokens or length * (raised > length)
        return raised

    def _length_lines(self) -> list[str]:
        line = (
            f"Sequence length: {self.stored_sequence_tokens:,} tokens, so that the longest conversations are trained whole; "
            f"to skip them, add --set inner.sequence_tokens={self._usual_tokens}"
        )
        return [line] * bool(self._usual_tokens)

    def expected_tokens(self, encoder: Encoder) -> int:
        """A high estimate of the training tokens, before they are stored. A download counts as large."""
        if not self._trained or any(reader.source.is_remote for reader in self._trained):
            return LARGE_DATA_TOKENS
        num_tokens = sum(reader.survey(encoder).num_tokens for reader in self._trained)
        return max(1, num_tokens * (MAX_EPOCHS if self._weights else 1))

    def store(
        self,
        draft: Manifest,
        encoder: Encoder,
        store: BlobStore,
        *,
        private: Path | None,
        length: Callable[[Manifest], RunLength],
    ) -> DataSpec:
        """Tokenise all sources and store the blobs.

        Args:
            private: folder for a second held-out set, which stays on this machine (see `private_text_file`).
                Without it, even a large dataset is prepared at once.
            length: gives the run's length for a draft that has the size of the data.
        """
        job = self._select_first_part(encoder) if private is not None else None
        width = token_dtype(draft.model.vocab_size).itemsize
        with temporary_token_file(width) as file, self._reporting_what_was_read():
            self._tokenise(encoder, file)
            self._compare_with_ancestors(encoder, file)
            if self._trained:
                check_columns_were_read((result.read for result in self.results), reading=self._reading)
            longest = max(result.longest_tokens for result in self.results)
            self.stored_sequence_tokens = self._raised_length(
                draft.sequence_tokens, longest_tokens=longest, encoder=encoder
            )
            draft = with_sequence_tokens(draft, self.stored_sequence_tokens)
            self.notes += self._length_lines()
            data = draft.data.model_copy(update={"memorizes": self._should_memorize()})
            draft = draft.model_copy(update={"data": data})
            held = self._hold_out(draft, file, length=length, has_private=private is not None)
            self.num_heldout_examples = sum(file.is_whole(chunk) for part in held for chunk in part.chunks)
            training = self._mix(draft, file, held[: len(self._trained)]) if self._trained else []
            part = self._store_shards(draft, file, sum(training), store, SHARD_TOKENS) if self._trained else None
            if self._trained and part is None:
                raise UserError(_TOO_LITTLE)
            shards = {"index": part.index, "num_shards": part.num_shards} if part else {}
            train_tokens = part.num_tokens if part and data.memorizes else sum(training)
            measured = held
            if data.memorizes:
                measured = [training_sample(file, draft, train_tokens=train_tokens)]
            self.notes.append(self._totals_line(draft, sum(training), held))
            self.notes += self._memorizing_lines(draft, train_tokens)
            self.notes += self._overlap_lines(encoder, file, held) if self._trained and not data.memorizes else []
        training += [0] * (len(held) - len(training))
        sizes = [len(part.public) // width for part in held]
        sources = [
            SourceSpec(name=result.name, train_tokens=num_training, heldout_tokens=num_heldout)
            for result, num_training, num_heldout in zip(self.results, training, sizes, strict=True)
        ]
        found = {
            "heldout": _store_heldout(draft, measured, store, private),
            "heldout_tokens": sum(len(part.public) for part in measured) // width,
            "questions": _store_questions(measured, store),
            "train_tokens": train_tokens,
            "heldout_pairs": _num_samples(draft, measured) if draft.dpo_beta else 0,
        }
        if job is not None and not self.has_reached_end:
            self.job = job
            found["expected_tokens"] = round(sum(training) / job.first_fraction)
            self.notes.append(
                f"These are the first {100 * job.first_fraction:.2g} % of the data. The bootstrap node prepares the rest "
                "during the run, so leave the data where it is"
            )
        described = {"sources": sources, "has_possible_secrets": self.has_possible_secrets}
        return DataSpec(**{**draft.data.model_dump(), **shards, **found, **described})

    @property
    def has_possible_secrets(self) -> bool:
        """Whether the text that was read may contain passwords."""
        return any(result.read.has_possible_secrets for result in self.results)

    def store_more(self, manifest: Manifest, store: BlobStore, *, private: Path) -> DataPart | None:
        """Like `store`, for a published run, whose held-out set stays. None if there is too little text for a sequence."""
        encoder = run_encoder(manifest, Tokenizer.of_run(store.read(manifest.tokenizer_blob), manifest.tokenizer))
        held = b"" if manifest.memorizes else store.read(BlobId(manifest.data.heldout))
        with contextlib.suppress(OSError):  # small runs have none
            held += read_state(private_text_file(private, manifest.data.heldout))
        heldout = HeldoutFilter(decode_tokens(held, manifest.model.vocab_size))
        unit_tokens = WorkUnits.of_run(manifest).mean_tokens
        with temporary_token_file(token_dtype(manifest.model.vocab_size).itemsize) as file:
            for reader in self._readers[len(self._trained) :]:
                reader.reserve(file)
            for number, reader in enumerate(self._trained):
                reader.tokenise_more(encoder, file=file, number=number, heldout=heldout)
            sizes = [training_tokens(file, number, []) for number in range(len(self._trained))]
            if self._weights and all(sizes):
                sampled = [number for number, reader in enumerate(self._trained) if reader.result.sampling]
                sizes = training_sizes(sizes, self._weights, sampled=sampled)
            for number, size in enumerate(sizes):
                add_training_chunks(file, number, heldout=[], num_tokens=size, chunk_tokens=_chunk_tokens(manifest))
            shard_tokens = math.ceil(max(SHARD_TOKENS // unit_tokens, 1) * unit_tokens)  # whole work units
            return self._store_shards(manifest, file, sum(sizes), store, shard_tokens) if any(sizes) else None

    def select_part(self, extents: Sequence[float], begin: float, end: float) -> None:
        """Tokenise only the data between these two fractions (large_data.py)."""
        for reader, extent in zip(self._trained, extents, strict=True):
            reader.span = begin * extent, end * extent
            if extent != 1.0:
                reader.result.sampling = "Only as much of it is prepared as suffices for --tokens"

    @property
    def system_prompt(self) -> str | None:
        """The system prompt that all trained conversations have, if there is one. It is known after `store`."""
        found = {prompt for reader in self._trained for prompt in reader.result.system_prompts}
        return found.pop() if len(found) == 1 else None

    @property
    def has_reached_end(self) -> bool:
        """Whether a download has ended within the selected part."""
        return any(reader.has_reached_end for reader in self._trained)

    @contextlib.contextmanager
    def _reporting_what_was_read(self) -> Iterator[None]:
        """Adds the reading reports to a refusal, because the cause of too little data is often in there."""
        try:
            yield
        except UserError as error:
            read = [result for result in self.results if result.counts.num_tokens or result.counts.num_duplicates]
            if not read:
                raise
            reports = (f"{result.name}: {'; '.join(result.read.lines()[:_MAX_REFUSAL_LINES])}" for result in read)
            raise type(error)(" | ".join([str(error), *reports])) from None

    def _select_first_part(self, encoder: Encoder) -> PartsJob | None:
        """None if all is prepared at once. The size of a download is unknown, so it must be alone and limited by --tokens."""
        is_remote = any(reader.source.is_remote for reader in self._trained)
        if not self._trained or (is_remote and (len(self._trained) > 1 or self._run_tokens == math.inf)):
            return None
        targets = zip(self._trained, self._sample_sizes(encoder), strict=True)
        extents, sizes = zip(*(reader.extent(encoder, tokens) for reader, tokens in targets), strict=True)
        if (fraction := first_fraction(sizes)) == 1.0:
            return None
        self.select_part(extents, 0.0, fraction)
        sources = [result.use for result in self.results]
        return PartsJob(
            sources=sources,
            reading=self._reading,
            max_chars=self._max_chars,
            extents=[*extents],
            first_fraction=fraction,
        )

    def _store_shards(
        self, draft: Manifest, file: TokenFile, num_tokens: int, store: BlobStore, shard_tokens: int
    ) -> DataPart | None:
        """Store the shards and their index. One that gives no sequence is left out, because a peer could not train on it."""
        width = token_dtype(draft.model.vocab_size).itemsize
        report = ReadReport(total_bytes=num_tokens * width)
        entries = []
        for chunks in make_shards(file, num_tokens=num_tokens, shard_tokens=shard_tokens):
            shard = complete_shard(chunks, draft) if draft.memorizes else chunks
            report.done_bytes += len(chunks)
            self.progress("Storing the shards", report)
            if len(shard) // width > draft.inner.sequence_tokens and has_sequence(shard, draft):
                entries.append((str(store.put(shard)), len(shard) // width))
        if not entries:
            return None
        index = store.put(ShardIndex(tuple(entries)).pack())
        return DataPart(index=index, num_shards=len(entries), num_tokens=sum(size for _, size in entries))

    def _tokenise(self, encoder: Encoder, file: TokenFile) -> None:
        for number in range(len(self._trained), len(self._readers)):
            target_tokens = choose_sample_tokens(0, heldout_tokens=self._heldout_tokens)
            self._readers[number].tokenise(encoder, file=file, number=number, target_tokens=target_tokens)
        for number, target_tokens in enumerate(self._sample_sizes(encoder)):
            self._readers[number].tokenise(encoder, file=file, number=number, target_tokens=target_tokens)

    def _sample_sizes(self, encoder: Encoder) -> list[float]:
        """The tokens that the run needs of each trained source."""
        total = choose_sample_tokens(self._run_tokens, heldout_tokens=self._heldout_tokens)
        if total == math.inf:
            return [total] * len(self._trained)
        if self._weights:
            return [max(total * weight / sum(self._weights), MIN_SOURCE_SAMPLE_TOKENS) for weight in self._weights]
        local = [reader for reader in self._trained if not reader.source.is_remote]
        sizes = {reader: max(reader.survey(encoder).usable_tokens(encoder.limit_tokens), 1) for reader in local}
        # The size of a download is unknown, so each must suffice alone.
        return [total * sizes[reader] / sum(sizes.values()) if reader in sizes else total for reader in self._trained]

    @property
    def _is_memorizing_asked(self) -> bool:
        return not any(result.use.is_tested for result in self.results)

    @property
    def _is_heldout_asked(self) -> bool:
        return bool(self._heldout_tokens) or len(self._trained) < len(self._readers)

    def _should_memorize(self) -> bool:
        is_small = is_too_small_to_hold_out([result.counts for result in self.results])
        return self._is_memorizing_asked or ((is_small or self._is_memorized_already) and not self._is_heldout_asked)

    @property
    def _is_memorized_already(self) -> bool:
        return self._untrained is not None and not any(self._untrained.values()) and self.ancestors.have_memorized

    def _compare_with_ancestors(self, encoder: Encoder, file: TokenFile) -> None:
        """With local data, the held-out text is public text, which gives no score."""
        if not self.ancestors.names or not self._trained or self._should_memorize():
            return
        candidates = HeldoutCandidates(
            file,
            [number for number, result in enumerate(self.results) if result.use.is_tested],
            dtype=token_dtype(encoder.vocab_size),
            max_tokens=2 * max(self._heldout_tokens or HELDOUT_TOKENS, int(encoder.sequence_tokens) + 1),
        )
        self.ancestors.compare(candidates, encoder)
        self._untrained = candidates.untrained
        self._held_out_before = {digest for digest in candidates.held_out_before if candidates.untrained[digest]}
        if not candidates.are_all_untrained:
            self.notes.append(
                f"Earlier training: examples that were trained in {self.ancestors.names} are not held out"
            )

    def _memorizing_lines(self, draft: Manifest, train_tokens: int) -> list[str]:
        if not draft.memorizes:
            is_small = draft.is_fine_tuning and train_tokens <= MAX_ADVISED_TOKENS
            is_advised = is_small and not (self._is_heldout_asked or draft.dpo_beta)
            return [
                Routine("If the model must learn every example, as in a list of facts, add --memorize")
            ] * is_advised
        plan = "The data is too small to hold any out, so the model will memorize it"
        if self._is_memorizing_asked:
            plan = "The model will memorize the data"
        elif self._is_memorized_already:
            plan = "No example is left to hold out, so the model will go on memorizing the data"
        return [f"{plan}; the loss is measured on the training set"]

    def _hold_out(
        self, draft: Manifest, file: TokenFile, *, length: Callable[[Manifest], RunLength], has_private: bool
    ) -> list[HeldoutPart]:
        """A part for each source."""
        if draft.memorizes:
            return [HeldoutPart([])] * len(self.results)
        sources = []
        for number, result in enumerate(self.results):
            if result.use.is_tested:
                trained = result if result.use.split_of is None else self.results[result.use.split_of]
                weight = trained.use.source.weight or trained.counts.num_tokens
                sources.append(HeldoutSource(number, result.counts, weight, result.use.is_trained))
        num_tokens = sum(reader.result.counts.num_tokens for reader in self._trained)
        sized = draft.model_copy(update={"data": draft.data.model_copy(update={"train_tokens": num_tokens})})
        run_tokens = length(sized).apply_to(sized).sync.total_tokens or math.inf
        chooser = HeldoutChooser(
            draft=draft,
            file=file,
            sources=sources,
            asked_tokens=self._heldout_tokens,
            run_tokens=run_tokens,
            earlier_tokens=self.ancestors.heldout_tokens(num_tokens),
            untrained=self._untrained,
            held_out_before=self._held_out_before,
            has_private=has_private,
        )
        parts = iter(chooser.choose())
        return [next(parts) if result.use.is_tested else HeldoutPart([]) for result in self.results]

    def _overlap_lines(self, encoder: Encoder, file: TokenFile, held: Sequence[HeldoutPart]) -> list[str]:
        lines = []
        if num_copies := sum(result.num_heldout_copies for result in self.results):
            lines.append(f"Overlap: exact copies of held-out data are not trained; dropped: {num_copies:,}")
        chunks = [chunk for part in held for chunk in part.chunks]
        found = find_overlap(
            file, heldout=chunks, trained=range(len(self._trained)), dtype=token_dtype(encoder.vocab_size)
        )
        if found.example is not None:
            kinds = {
                "their question": found.num_questions,
                f"a passage of {PASSAGE_TOKENS} tokens or more": found.num_passages,
            }
            shared = " and ".join(f"{count:,} share {kind}" for kind, count in kinds.items() if count)
            example = " ".join(encoder.tokenizer.decode(found.example.tolist()).split())
            lines.append(
                f"Overlap: of {found.num_checked:,} held-out examples, {shared} with the training data (first: "
                f'"{escaped(example, _EXAMPLE_CHARS)}"). The held-out loss may look too good; remove the repetitions, or '
                "name separate data with --heldout"
            )
        return lines or [Routine("Overlap: none found between training and held-out data")]

    def _totals_line(self, draft: Manifest, train_tokens: int, held: Sequence[HeldoutPart]) -> str:
        counts = [result.counts for result in self.results]
        if all(
            source.is_chat or source.num_tokens <= source.num_documents * draft.inner.sequence_tokens
            for source in counts
        ):
            unit = "Pairs" if draft.dpo_beta else "Examples"
            trained = self.num_trained_examples
            heldout = self.num_heldout_examples
        else:
            unit = "Tokens"
            trained = train_tokens
            heldout = sum(chunk.num_tokens for part in held for chunk in part.chunks)
        rest = "none held out" if draft.memorizes else f"{heldout:,} held out for measuring the loss"
        return f"{unit}: {f'{trained:,} trained, ' if trained else ''}{rest}"

    def _mix(self, draft: Manifest, file: TokenFile, held: Sequence[HeldoutPart]) -> list[int]:
        """Choose the training chunks of all sources, and return the number of tokens of each."""
        available = [training_tokens(file, number, part.chunks) for number, part in enumerate(held)]
        results = [reader.result for reader in self._trained]
        sampled = [number for number, result in enumerate(results) if result.sampling]
        sizes = training_sizes(available, self._weights, sampled=sampled) if self._weights else available
        for result, num_used, num_available in zip(results, sizes, available, strict=True):
            result.epochs = num_used / num_available
            if num_used < min(num_available, draft.inner.sequence_tokens):
                if sampled:
                    raise UserError(
                        f"with these weights only {num_used:,} tokens of {result.name} would be trained; raise its weight "
                        "or --tokens, or add text to the smallest source"
                    )
                raise UserError(
                    f"with these weights only {num_used:,} tokens of {result.name} would be trained, because no source is "
                    f"used more than {MAX_EPOCHS} times; raise its weight, or add text to the smallest source"
                )
        if sum(sizes) <= draft.inner.sequence_tokens and not draft.memorizes:
            raise UserError(_TOO_LITTLE)
        chunk_tokens = _chunk_tokens(draft)
        for number, part in enumerate(held):
            self.num_trained_examples += add_training_chunks(
                file, number, heldout=part.chunks, num_tokens=sizes[number], chunk_tokens=chunk_tokens
            )
        return sizes


def _store_heldout(draft: Manifest, held: Sequence[HeldoutPart], store: BlobStore, private: Path | None) -> str:
    """Store the public tokens as a blob, whose id is returned, and the others in the folder `private`."""
    blob = store.put(b"".join(part.public for part in held))
    secret = b"".join(part.private for part in held)
    if private is not None and has_sequence(secret, draft):
        try:
            write_state(private_text_file(private, blob), secret)
        except OSError as error:
            raise UserError(f"cannot write in {private}: {error.strerror}; free some space there") from None
    return blob


def _num_samples(draft: Manifest, held: Sequence[HeldoutPart]) -> int:
    return sum(len(between_boundaries(decode_tokens(part.public, draft.model.vocab_size))) for part in held)


def _store_questions(held: Sequence[HeldoutPart], store: BlobStore) -> str | None:
    """The sources take turns, so that each has some questions if not all fit."""
    rows = zip_longest(*(part.question_lines for part in held), fillvalue=b"")
    questions = join_questions(line for row in rows for line in row)
    return store.put(questions) if questions else None


def _chunk_tokens(draft: Manifest) -> int:
    return max(CHUNK_SEQUENCES * draft.inner.sequence_tokens, MIN_CHUNK_TOKENS)
