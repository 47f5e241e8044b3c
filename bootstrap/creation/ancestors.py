"""The runs that have trained the model which a new run continues. What they have trained must not be held out.

An export names its run (model/formats/run_mark.py), and each run's `Lineage` names its parents. Their training data is
in their folders in this home, so it is compared here and never published.

Another home lacks that data. With data of a similar size, the new run then holds out as much as its parent did. If
that gives the parent's own training set and held-out set, nothing is in doubt. Otherwise the lineage says that the scores
may be too good.
"""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import islice
from pathlib import Path
from typing import NamedTuple, Self

from bootstrap.creation.lineage import Lineage, read_lineage
from model.data.documents import Conversation, SourcePlace
from model.data.encoding import Encoder
from model.data.local_data import run_encoder
from model.data.overlap import without_mask
from model.data.pairs import only_chosen
from model.data.reading.report import ReadReport
from model.data.shards import ShardIndex, Tokens, decode_tokens
from model.data.tokenizer import Tokenizer
from model.data.trained_before import HeldoutCandidates
from model.formats.huggingface import is_own_model
from model.formats.run_mark import RunMark, read_mark, split_hash
from node.data.data_blobs import list_blobs
from node.storage.home import Home, blobs_of, load_run
from node.swarm.control_file import ControlFile
from protocol.errors import UserError
from protocol.identity import BlobId
from protocol.run.manifest import DataSpec, Manifest

_NUM_PROBED_TEXTS = 1000
_PROBE = Conversation(
    [{"role": "user", "content": "Which colour?"}, {"role": "assistant", "content": "Red."}],
    None,
    (1,),
    SourcePlace(""),
)


class _Ancestor(NamedTuple):
    manifest: Manifest
    folder: Path

    @property
    def name(self) -> str:
        return f"run {self.manifest.name} ({self.manifest.run_id[:12]})"


class Ancestors:
    """The ancestors of one new run. `parents` have the nearest one first."""

    def __init__(self, home: Home | None = None, parents: Sequence[RunMark] = ()) -> None:
        self._parents = parents
        self._found: list[_Ancestor] = []
        self._doubts: list[str] = []
        self._sharing: _Ancestor | None = None
        """The nearest one that has trained some of the new data."""
        runs = [parent.run for parent in parents]
        for number, run in enumerate(runs):  # the list grows meanwhile
            if run not in runs[:number] and (ancestor := self._find(home, run)):
                self._found.append(ancestor)
                runs += read_lineage(ancestor.folder, ancestor.manifest).parents

    @classmethod
    def of_model(cls, home: Home | None, *, base: Path, adapters: Path | None) -> Self:
        """The ancestors of a run that begins with the weights in these folders."""
        parents = [read_mark(adapters) or RunMark()] if adapters else []
        if (mark := read_mark(base)) or is_own_model(base):
            parents.append(mark or RunMark())
        return cls(home, parents)

    def __bool__(self) -> bool:
        return bool(self._parents)

    def _find(self, home: Home | None, run: str) -> _Ancestor | None:
        if not run:
            self._doubts.append("its earlier training is unknown")
        elif home is None or run not in [folder.name for folder in home.runs()]:
            self._doubts.append(f"its earlier run {run[:12]} was not in this home")
        else:
            try:
                return _Ancestor(*load_run(home, run))
            except UserError:
                self._doubts.append(f"its earlier run {run[:12]} could not be opened")
        return None

    @property
    def names(self) -> str:
        """The ancestors that are in this home, for a message; empty if there are none."""
        return " and ".join(ancestor.name for ancestor in self._found)

    @property
    def have_memorized(self) -> bool:
        return any(ancestor.manifest.memorizes for ancestor in self._found)

    def heldout_tokens(self, num_tokens: int) -> int:
        """The size of an ancestor's public held-out set, if new data of this size may be its data; otherwise 0."""
        if self._sharing is not None and self._sharing.manifest.evaluation_set == "held-out":
            return self._sharing.manifest.data.heldout_tokens
        # At most half of the data is held out.
        similar = (mark for mark in self._parents if mark.train_tokens <= num_tokens <= 2 * mark.train_tokens)
        return next(similar, RunMark()).heldout_tokens if self._doubts else 0

    def compare(self, candidates: HeldoutCandidates, encoder: Encoder) -> None:
        """Find the candidates that any ancestor has trained. `encoder` has made their tokens."""
        for ancestor in self._found:
            manifest = ancestor.manifest
            if manifest.shard_index is None:
                self._doubts.append(f"its earlier {ancestor.name} has trained on local data")
                continue
            try:
                store = blobs_of(ancestor.folder)
                tokenizer_json = store.read(manifest.tokenizer_blob)
                earlier = run_encoder(manifest, Tokenizer.of_run(tokenizer_json, manifest.tokenizer))
                heldout = decode_tokens(store.read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)
                heldout = heldout[:0] if manifest.memorizes else heldout  # it is then a sample of the shards
                candidates.compare(_shards(ancestor), heldout=heldout, eot_id=earlier.tokenizer.eot_id)
                if not _gives_same_tokens(earlier, encoder, candidates.tokens()):
                    self._doubts.append(f"its earlier {ancestor.name} had another tokenizer or chat template")
            except UserError:
                self._doubts.append(f"the data of its earlier {ancestor.name} was not complete in this home")
            if self._sharing is None and not candidates.are_all_untrained:
                self._sharing = ancestor

    def samples(
        self, choose: Callable[[Iterable[Tokens]], list[Tokens]], tokenizer: Tokenizer
    ) -> tuple[list[list[Tokens]], list[str]]:
        """What `choose` takes from the shards of each ancestor, and why any ancestors are missing. The tokens of a sample
        mean the same in `tokenizer`."""
        samples = []
        problems = [*self._doubts]
        for ancestor in self._found:
            manifest = ancestor.manifest
            if manifest.shard_index is None:
                problems.append(f"its earlier {ancestor.name} has trained on local data")
                continue
            try:
                own = Tokenizer.of_run(blobs_of(ancestor.folder).read(manifest.tokenizer_blob), manifest.tokenizer)
                sample = choose(map(only_chosen, _shards(ancestor)) if manifest.dpo_beta else _shards(ancestor))
            except UserError:
                problems.append(f"the data of its earlier {ancestor.name} was not complete in this home")
                continue
            texts = [without_mask(tokens).tolist() for tokens in sample]
            if all(own.decode(ids, with_special=True) == tokenizer.decode(ids, with_special=True) for ids in texts):
                samples.append(sample)
            else:
                problems.append(f"its earlier {ancestor.name} had another tokenizer")
        return samples, problems

    def lineage(self, data: DataSpec) -> Lineage:
        """The lineage of the new run, which has this data."""
        doubt = next(iter(self._doubts), "")
        if data.kind == "local":
            doubt = "local data is not checked for that"
        if data.memorizes or self._parents[0].split == split_hash(data):
            doubt = ""
        return Lineage(parents=[parent.run for parent in self._parents], doubt=doubt)


def _shards(ancestor: _Ancestor) -> Iterator[Tokens]:
    """All its training data, with what was added during the run. Raises UserError if a part is missing."""
    manifest = ancestor.manifest
    store = blobs_of(ancestor.folder)
    amended = ControlFile(ancestor.folder, manifest).read().data
    plan = amended.plan if amended else None
    for blob in list_blobs(manifest, plan, store):
        content = store.read(blob)  # the plan is read too, because a missing one would hide the added data
        for shard, _ in () if blob == plan else ShardIndex.unpack(content).entries:
            yield decode_tokens(store.read(BlobId(shard)), manifest.model.vocab_size)


def _gives_same_tokens(earlier: Encoder, encoder: Encoder, samples: Iterable[Tokens]) -> bool:
    """Whether the earlier run would have had the same tokens for these samples, apart from a system prompt."""
    texts = [encoder.tokenizer.decode(ids.tolist(), with_special=True) for ids in islice(samples, _NUM_PROBED_TEXTS)]
    if earlier.tokenizer.encode_many(texts) != encoder.tokenizer.encode_many(texts):
        return False
    return not earlier.chat_template or _probe_tokens(earlier) == _probe_tokens(encoder)


def _probe_tokens(encoder: Encoder) -> list[int]:
    (encoded,) = replace(encoder, sequence_tokens=math.inf).encode([_PROBE], ReadReport(), name="a conversation")
    return [*without_mask(encoded.tokens[1 + encoded.question.start : -1]).tolist()]
