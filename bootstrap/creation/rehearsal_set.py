"""Makes the rehearsal set of a new run with `--keep-skills` (model/data/rehearsal.py).

The initial model answers general prompts in the run's chat template. If earlier runs in this home have trained that model,
a sample of their examples is added, because no general prompt shows their tasks. Members of the new run may never have
seen those examples. So the run counts as having possible secrets, and stays here until the organiser agrees to share it.
No export has any part of the set.
"""

import functools
import heapq
import itertools
import math
import random
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing

import numpy as np
import torch
from torch import Tensor

from bootstrap.creation.ancestors import Ancestors
from bootstrap.creation.general_prompts import GENERAL_PROMPTS
from bootstrap.creation.run_data import RunData
from model.architectures.language_model import LanguageModel
from model.architectures.layers.loss import HeadInput
from model.data.overlap import without_mask
from model.data.planning import Batch
from model.data.prompting import Prompter
from model.data.reading.report import ReadReport
from model.data.rehearsal import NUM_LIKELIEST, PositionIndex, Rehearsal, as_sequences
from model.data.sequence_length import MAX_CHOSEN_SEQUENCE_TOKENS, length_to_fit
from model.data.shards import ShardIndex, Tokens, between_boundaries, decode_tokens
from model.data.tokenizer import Tokenizer
from model.formats.rehearsal_file import encode_rehearsal
from model.generate import generate_batch
from model.training.initial_model import mapped_initial_model
from node.computing.device_choice import Inference, InferenceDevice, keeping_weights_on_gpu
from protocol.blobs.store import BlobStore
from protocol.errors import UserError
from protocol.identity import BlobId
from protocol.run.manifest import Manifest

ANSWER_TOKENS = 48, 16, 16, 16
"""The answers are cut off after these numbers of tokens, in turn. Forgetting shows mostly in the first tokens."""
NUM_EARLIER = 256
MAX_EARLIER_TOKENS = 128
"""An earlier example is cut off after this many trained tokens."""
_SAMPLING = 0.7, 0.9
_BATCH_SIZE = 24
_BATCH_TOKENS = 1024


def check_can_keep_skills(draft: Manifest, *, chat_template: str) -> None:
    """Raises UserError for a run to which `--keep-skills` does not apply."""
    if not draft.is_fine_tuning:
        raise UserError("a model that starts from random weights has no skills to keep; leave out --keep-skills")
    if draft.stages:
        raise UserError("--keep-skills does not work with stages; leave out one of them, and use --lora to save memory")
    if draft.dpo_beta:
        raise UserError("--dpo keeps the model near its reference in its own way; leave out --keep-skills")
    if not chat_template:
        raise UserError(
            "--keep-skills needs a chat model, and this one has no chat template; use its instruct version, or mix in "
            "general text with a second --data"
        )


class RehearsalMaker:
    """Reads the examples of the `ancestors`, for a new run with this tokenizer and data."""

    def __init__(self, ancestors: Ancestors, tokenizer: Tokenizer, data: RunData) -> None:
        self._data = data
        self._names = ancestors.names
        samples, self._problems = ancestors.samples(functools.partial(_sample, count=NUM_EARLIER), tokenizer)
        self._earlier = [tokens for sample in samples for tokens in sample[: NUM_EARLIER // len(samples)]]

    @property
    def sequence_tokens(self) -> int:
        """The sequence length that the earlier examples need."""
        return length_to_fit(max(map(len, self._earlier), default=1))

    @keeping_weights_on_gpu()
    def add_to(self, draft: Manifest, store: BlobStore, *, device: str) -> Manifest:
        """Store the set for a draft that has its data and its initial weights. Raises UserError."""
        model = mapped_initial_model(draft, store).eval()
        inference = Inference(draft, model, InferenceDevice(device, must_finish=True), generates=True)
        general = self._general(inference, Tokenizer.of_run(store.read(draft.tokenizer_blob), draft.tokenizer))
        earlier = self._fitting(draft, store)
        ids, probabilities = self._likeliest(inference, [*general, *earlier])
        rehearsal = Rehearsal(general=general, earlier=earlier, ids=ids, probabilities=probabilities)
        self._data.notes += self._notes(rehearsal)
        changes = {
            "rehearsal": str(store.put(encode_rehearsal(rehearsal))),
            "has_possible_secrets": draft.data.has_possible_secrets or bool(earlier),
        }
        return draft.model_copy(update={"data": draft.data.model_copy(update=changes)})

    def _general(self, inference: Inference, tokenizer: Tokenizer) -> list[Tokens]:
        draft = inference.manifest
        with closing(Prompter(draft.tokenizer.chat_template, tokenizer)) as prompter:
            prompts = [prompter.prompt([{"role": "user", "content": text}]) for text in GENERAL_PROMPTS]
        if not all(prompts):
            raise UserError("the model's chat template refuses a plain question; leave out --keep-skills")
        rooms = [draft.sequence_tokens + 1 - len(prompt) for prompt in prompts]
        if (missing := min(ANSWER_TOKENS) - min(rooms)) > 0:
            raise UserError(
                f"sequences of {draft.sequence_tokens:,} tokens are too short for the conversations of --keep-skills; "
                f"add --set inner.sequence_tokens={length_to_fit(draft.sequence_tokens + 1 + missing)}"
            )
        limits = [*map(min, rooms, itertools.cycle(ANSWER_TOKENS))]
        answers: dict[int, list[int]] = {}

        def answer(numbers: Sequence[int], model: LanguageModel) -> None:
            written = generate_batch(
                model,
                [prompts[number] for number in numbers],
                max_tokens=limits[numbers[-1]],
                sampling=_SAMPLING,
                is_done=lambda row, tokens: len(tokens) >= limits[numbers[row]] or tokens[-1] in tokenizer.end_ids,
            )
            answers.update(zip(numbers, written, strict=True))

        report = ReadReport(total_bytes=sum(map(len, GENERAL_PROMPTS)))
        num_tokens = _BATCH_SIZE * (max(map(len, prompts)) + max(limits))
        # Each pass reads all weights, so the long answers share a batch.
        for numbers in itertools.batched(
            sorted(range(len(prompts)), key=limits.__getitem__), _BATCH_SIZE, strict=False
        ):
            self._data.progress("Answering general prompts", report)
            inference.run(functools.partial(answer, numbers), num_tokens=num_tokens)
            report.done_bytes += sum(len(GENERAL_PROMPTS[number]) for number in numbers)
        return _distinct(
            np.concatenate([~np.array(prompt), answers[number]], dtype=np.int32)
            for number, prompt in enumerate(prompts)
        )

    def _fitting(self, draft: Manifest, store: BlobStore) -> list[Tokens]:
        """The earlier examples that fit into a sequence. A prompt that the new data has too may get a new answer there."""
        cut = [tokens for whole in self._earlier if len(tokens := _trimmed(whole[: draft.sequence_tokens + 1]))]
        if len(cut) < len(self._earlier):
            self._problems.append(f"some of its earlier examples do not fit into {draft.sequence_tokens:,} tokens")
        prompts = {*map(_prompt, cut)}
        if prompts and draft.shard_index:
            for blob, _ in ShardIndex.unpack(store.read(draft.shard_index)).entries:
                shard = decode_tokens(store.read(BlobId(blob)), draft.model.vocab_size)
                prompts.difference_update(map(_prompt, _examples(shard)))
        return _distinct(tokens for tokens in cut if _prompt(tokens) in prompts)

    def _likeliest(self, inference: Inference, conversations: Sequence[Tokens]) -> tuple[Tensor, Tensor]:
        """The `ids` and `probabilities` of a `Rehearsal`."""
        index = PositionIndex(conversations)
        ids = torch.zeros(index.num_positions, NUM_LIKELIEST, dtype=torch.int32)
        probabilities = torch.zeros(index.num_positions, NUM_LIKELIEST)
        length = inference.manifest.sequence_tokens + 1
        parts = torch.split(as_sequences(conversations, length), max(_BATCH_TOKENS // length, 1))
        report = ReadReport(total_bytes=(size_bytes := ids.nbytes + probabilities.nbytes))

        def predict(model: LanguageModel) -> None:
            for number, part in enumerate(parts):
                report.done_bytes = size_bytes * number // len(parts)
                self._data.progress("Recording predictions", report)
                batch = model.plan(part).with_labels(index.labels(part), tokens=part)
                record = functools.partial(_record, into=(ids, probabilities), vocab_size=model.config.vocab_size)
                model.summed_loss(batch.to(model.device), record)

        inference.run(predict, num_tokens=parts[0].numel())
        return ids, probabilities

    def _notes(self, rehearsal: Rehearsal) -> list[str]:
        notes = [
            f"Keeping skills: each step also rehearses some of {len(rehearsal.general)} answers of the initial model"
        ]
        if rehearsal.earlier:
            notes.append(
                f"warning: To keep the earlier task, the run also has {len(rehearsal.earlier)} examples of {self._names}. "
                "It stays on this machine until you agree to share them, with --share-secrets of train, bootstrap or amend."
            )
        if self._problems:
            notes.append(
                f"warning: The model may forget an earlier task, because {self._problems[0]}. Add that task's examples "
                "with a second --data."
            )
        return notes


def _record(head: HeadInput, batch: Batch, *, into: tuple[Tensor, Tensor], vocab_size: int) -> Tensor:
    """A `HeadLoss` that stores the likeliest ids and their probabilities in the rows that the batch's labels name."""
    assert batch.labels is not None
    rows = batch.labels.cpu()
    ids, probabilities = into

    def of_chunk(logits: Tensor, chunk: slice) -> tuple[Tensor, Tensor]:
        values = head.cap * torch.tanh(logits.float() / head.cap) if head.cap else logits.float()
        likeliest = values.softmax(dim=1)[:, :vocab_size].topk(NUM_LIKELIEST)
        ids[rows[chunk]] = likeliest.indices.int().cpu()
        probabilities[rows[chunk]] = likeliest.values.cpu()
        return values.new_zeros(()), logits

    return head.summed(of_chunk)


def _sample(shards: Iterable[Tokens], *, count: int) -> list[Tokens]:
    """Random examples of all shards, in a random order. They are copies, so that no shard stays in memory."""
    rng = random.Random(0)
    examples = (tokens.astype(np.int32) for shard in shards for tokens in _examples(shard))
    return heapq.nsmallest(count, examples, key=lambda _: rng.random())


def _examples(shard: Tokens) -> Iterator[Tokens]:
    """The beginning of each conversation, and passages of plain text."""
    for part in between_boundaries(shard):
        is_text = part.min() >= 0 and len(part) > MAX_EARLIER_TOKENS
        for tokens in np.array_split(part, math.ceil(len(part) / MAX_EARLIER_TOKENS)) if is_text else [part]:
            if len(trimmed := _trimmed(tokens[: MAX_CHOSEN_SEQUENCE_TOKENS + 1])):
                yield trimmed


def _trimmed(tokens: Tokens) -> Tokens:
    """As `Rehearsal` needs them, with at most MAX_EARLIER_TOKENS trained ones; empty if none is trained."""
    trained = np.flatnonzero(tokens[1:] >= 0)[:MAX_EARLIER_TOKENS] + 1
    trimmed = tokens[: trained.max(initial=-1) + 1].copy()
    trimmed[:1] = ~without_mask(trimmed[:1])
    return trimmed


def _prompt(tokens: Tokens) -> bytes:
    """The tokens before the first answer; all of them if the prompt is trained too."""
    first = int((tokens >= 0).argmax())
    return tokens[: first if first > 1 else None].astype(np.int32).tobytes()


def _distinct(conversations: Iterable[Tokens]) -> list[Tokens]:
    return [*{tokens.tobytes(): tokens for tokens in conversations}.values()]
