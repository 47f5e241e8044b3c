"""Keeps the samples on the status page up to date: one set for the approved checkpoint, and some for earlier ones.

They are stored in `samples.json` in the run's folder. A rollback removes those of the discarded checkpoints. After a
rollback to the start, the initial weights get a set.
"""

import contextlib
import logging
import math
import re
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path

import torch
from pydantic import TypeAdapter

from bootstrap.checkpoints.machine_use import MachineUse
from bootstrap.checkpoints.model_check import full_model
from model.architectures.language_model import LanguageModel
from model.data.prompting import Prompter
from model.data.shards import decode_tokens
from model.data.system_prompt import without_default_prompt
from model.data.tokenizer import Tokenizer
from model.generate import generate
from model.training.initial_model import mapped_initial_model
from node.computing.compute import Compute
from node.computing.device_choice import Inference, InferenceDevice
from node.status.document import MAX_PROMPTS, MAX_SAMPLE_CHARS, MAX_SAMPLE_SETS, Sample, SampleSet, SampleSets
from node.status.status_node import StatusNode
from node.storage.layout import RunFile
from protocol.blobs.store import BlobStore
from protocol.errors import LlmNodeError
from protocol.helpers.state_files import load_state, write_state
from protocol.identity import BlobId
from protocol.run.manifest import Manifest
from protocol.run.records import SnapshotRef
from protocol.run.rollbacks import same_history

logger = logging.getLogger(__name__)

_FILE_FORMAT: TypeAdapter[list[SampleSet]] = TypeAdapter(SampleSets)
MAX_TOKENS = 80
PROMPT_S = 6.0
"""A text ends after this time, because the next checkpoint cannot be checked meanwhile."""
SHARED_PROMPT_S = 1.5
"""The time limit for one text on a machine that also trains."""
CODE_PROMPTS = ("def __init__(self,", "class Error(", "import os\n")
QUESTIONS = ("Hello! What can you do?", "Why is the sky blue?", "Tell me a short story.")
_PARAMETERS_PER_THREAD = 25_000_000
"""One token of a small model is so little work that further threads mostly wait for each other, above all on a busy machine."""
_FIRST_WORD = re.compile(r"(?:^|[.!?] )([^\W\d_]{2,12})\b", re.MULTILINE)
_INITIAL_WEIGHTS = "0" * 64
"""Stands for the id of a checkpoint."""
_MIN_USES = 3
_SEARCHED_TOKENS = 100_000


class Sampler:
    """The samples of one run.

    Args:
        folder: the run's folder.
    """

    def __init__(self, node: StatusNode, *, folder: Path, compute: Compute, machine: MachineUse) -> None:
        self._machine = machine
        self._node = node
        self._compute = compute
        self._path = folder / RunFile.SAMPLES
        self._sets: list[SampleSet] = []
        with contextlib.suppress(OSError):
            self._sets = (
                load_state(self._path, _FILE_FORMAT.validate_json, consequence="older samples are lost", is_cache=True)
                or []
            )
        self._tried = self._sets[-1].checkpoint if self._sets else ""
        node.samples = self._sets

    async def poll(self) -> None:
        """Write samples if another checkpoint has been approved."""
        control = self._node.facts.control
        approved = control.approved
        if approved is None and not control.num_rollbacks:
            return
        checkpoint = _INITIAL_WEIGHTS if approved is None else approved.id
        if checkpoint == self._tried:
            return
        round = 0 if approved is None else approved.round
        parts = [] if approved is None else approved.parts
        if any(samples.round >= round for samples in self._sets):
            self._keep([old for old in self._sets if old.round < round or old.checkpoint == checkpoint])
            if any(old.checkpoint == checkpoint for old in self._sets):  # after a rollback
                self._tried = checkpoint
                return
        if not all(self._node.store.has(BlobId(part.root)) for part in parts):
            return  # a restored bootstrap node downloads them first
        self._tried = checkpoint
        if self._node.facts.has_ended and self._machine.is_shared():
            return  # `train` prints its own examples, and then ends this node
        with self._machine.computing():
            await self._add(parts, round=round, checkpoint=checkpoint)

    async def _add(self, parts: Sequence[SnapshotRef], *, round: int, checkpoint: str) -> None:
        manifest = self._node.facts.manifest
        control = self._node.facts.control
        prompt_s = SHARED_PROMPT_S if self._machine.is_shared() else PROMPT_S
        try:
            samples = await self._compute.run(
                write_samples,
                manifest,
                self._node.store,
                parts,
                prompt_s=prompt_s,
                device=self._machine.device(),
            )
        except LlmNodeError as error:
            logger.warning("the status page gets no samples of round %d: %s", round, error)
            return
        if not same_history(control, self._node.facts.control):  # the checkpoint may be discarded
            self._tried = ""
        elif samples:
            is_chat = bool(manifest.tokenizer.chat_template)
            new = SampleSet(
                round=round,
                checkpoint=checkpoint,
                is_chat=is_chat,
                samples=samples,
                made_at_s=self._node.resources.unix_time(),
            )
            self._keep(thin_out_samples([*self._sets, new]))

    def _keep(self, sets: list[SampleSet]) -> None:
        self._sets = sets
        self._node.samples = sets
        with contextlib.suppress(OSError):  # the node already warns of a full disk
            write_state(self._path, _FILE_FORMAT.dump_json(sets), is_cache=True)


def thin_out_samples(sets: list[SampleSet]) -> list[SampleSet]:
    """Keep at most MAX_SAMPLE_SETS sets, including the first and the last. They are spaced evenly by the logarithm of the
    round, because a model changes fastest at the start."""
    kept = list(sets)
    while len(kept) > MAX_SAMPLE_SETS:
        places = [math.log(1 + samples.round) for samples in kept]
        del kept[min(range(1, len(kept) - 1), key=lambda i: places[i + 1] - places[i - 1])]
    return kept


def write_samples(
    manifest: Manifest, store: BlobStore, parts: Sequence[SnapshotRef], *, prompt_s: float, device: InferenceDevice
) -> list[Sample]:
    """One sample for each prompt, cut off after `prompt_s`. No sample begins after `prompt_s` times the number of prompts.

    Without `parts`, the initial weights write them.

    The prompts and the random seed stay the same during a run, so the texts differ only by what the model has learnt. The status
    page is public. So no prompt contains more than one common word of the run's data, and none comes from the private text.

    Raises:
        LlmNodeError: a snapshot cannot be read, or the chat template exceeds its limits.
    """
    tokenizer = Tokenizer.of_run(store.read(manifest.tokenizer_blob), manifest.tokenizer)
    model = (full_model(manifest, store, parts) if parts else mapped_initial_model(manifest, store)).eval()
    template = without_default_prompt(manifest.tokenizer.chat_template)  # the model could repeat that prompt
    prompter = Prompter(template, tokenizer)

    def sample(writer: LanguageModel, prompt: str, seed: int) -> Sample:
        written = _continuation(writer, tokenizer, prompts[prompt], seed=seed, limit_s=prompt_s)
        text = tokenizer.decode_after(prompts[prompt], written, with_special=bool(template))
        if template:
            reasoning, answer = prompter.split(text)
            text = answer or (reasoning and f"(still reasoning) {reasoning}")
        return Sample(prompt=prompt, text=text.rstrip("\N{REPLACEMENT CHARACTER}")[:MAX_SAMPLE_CHARS])

    def write(writer: LanguageModel) -> list[Sample]:
        deadline_s = time.monotonic() + len(prompts) * prompt_s
        return [
            sample(writer, prompt, seed)
            for seed, prompt in enumerate(prompts)
            if not seed or time.monotonic() < deadline_s
        ]

    with contextlib.closing(prompter), _limit_threads(1 + manifest.model.num_parameters // _PARAMETERS_PER_THREAD):
        prompts = _questions(prompter) if template else _beginnings(manifest, store, tokenizer)
        num_tokens = max(map(len, prompts.values()), default=0) + MAX_TOKENS
        return Inference(manifest, model, device, generates=True).run(write, num_tokens=num_tokens)


@contextlib.contextmanager
def _limit_threads(num_threads: int) -> Iterator[None]:
    before = torch.get_num_threads()
    torch.set_num_threads(min(num_threads, before))
    try:
        yield
    finally:
        torch.set_num_threads(before)


def _questions(prompter: Prompter) -> dict[str, list[int]]:
    """The tokens of each prompt for a chat model, by the text that the page shows."""
    prompts = {question: prompter.prompt([{"role": "user", "content": question}]) for question in QUESTIONS}
    return {question: prompt for question, prompt in prompts.items() if prompt}


def _beginnings(manifest: Manifest, store: BlobStore, tokenizer: Tokenizer) -> dict[str, list[int]]:
    """Like `_questions`, for a model of plain text."""
    prompts = CODE_PROMPTS if manifest.data.kind == "stdlib" else _common_first_words(manifest, store, tokenizer)
    return {prompt: tokenizer.encode(prompt) or [tokenizer.eot_id] for prompt in prompts}


def _common_first_words(manifest: Manifest, store: BlobStore, tokenizer: Tokenizer) -> list[str]:
    """The words that begin most sentences and lines in the held-out text that all peers have. This works in most languages.
    If there are too few, the empty prompt is added, with which the model begins a document."""
    tokens = decode_tokens(store.read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)[:_SEARCHED_TOKENS]
    uses = Counter(_FIRST_WORD.findall(tokenizer.decode(tokens[tokens >= 0].tolist())))
    words = [word for word, num_uses in uses.most_common(MAX_PROMPTS) if num_uses >= _MIN_USES]
    return [*words, ""][:MAX_PROMPTS]


def _continuation(
    model: LanguageModel, tokenizer: Tokenizer, prompt: list[int], *, seed: int, limit_s: float
) -> list[int]:
    deadline_s = time.monotonic() + limit_s
    tokens = []
    for token in generate(model, prompt, max_tokens=MAX_TOKENS, temperature=0.7, top_p=0.9, seed=seed):
        if token in tokenizer.end_ids:
            break
        tokens.append(token)
        if time.monotonic() >= deadline_s:
            break
    return tokens
