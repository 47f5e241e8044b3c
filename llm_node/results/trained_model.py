"""Loads the trained model of a run, to continue texts with it or to export it.

The model has the best weights in this home: its peer's own, or those that its bootstrap node has approved
(assemble.py, best_weights.py).
"""

import functools
import os
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import asdict, dataclass, field, replace
from itertools import dropwhile
from pathlib import Path

from torch import Tensor

from bootstrap.creation.lineage import Lineage, read_lineage
from llm_node.results.assemble import WhichWeights, load_weights
from llm_node.results.best_weights import best_weights
from model.architectures.language_model import LanguageModel
from model.architectures.transformer import Transformer
from model.architectures.wrapped.experts import has_experts
from model.data.prompting import Prompter
from model.data.tokenizer import Tokenizer
from model.formats.pretrained_files import PretrainedFiles
from model.generate import PromptCache, generate, generate_batch
from model.training.initial_model import mapped_model
from model.training.weight_files import other_parts
from node.computing.device_choice import Inference, InferenceDevice, usable_device
from node.storage.home import Home, blobs_of, load_run
from node.storage.layout import base_path_file
from node.storage.private_files import find_private_file
from protocol.errors import UserError
from protocol.helpers.state_files import read_state
from protocol.identity import BlobId
from protocol.run.manifest import Manifest

CUT_OFF = " …"
"""Ends a text that the model has not finished."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Sampling:
    """How tokens are chosen; see `model.generate.generate`."""

    max_tokens: int
    temperature: float = 0.0
    top_p: float = 1.0
    seed: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class TrainedModel:
    """A model and its tokenizer."""

    manifest: Manifest
    model: LanguageModel
    tokenizer: Tokenizer
    tokenizer_json: bytes
    round: int
    pretrained_files: PretrainedFiles | None = None
    """Configuration and tokenizer files of the pretrained model that the run began with."""
    read_other_parts: Callable[[], dict[str, Tensor]] = dict
    """Returns the tensors outside the text part of a model that `transformers` computes."""
    known_base: str = ""
    """The absolute path or the Hub name of that model, if `init` has read it in this home."""
    run_folder: Path | None = None
    lineage: Lineage = field(default_factory=Lineage)
    own_tokens: int = 0
    """Tokens that this peer had trained when it saved these weights."""
    choice_notes: Sequence[str] = ()
    """Why other weights in this home were not taken."""
    has_diverged: bool = False
    """Whether training has diverged. An approved model is from before that."""
    device: str = "cpu"
    """The name of the device that computes, or `auto`. `model` itself stays in its mapped files."""
    exported_template: str | None = None
    """For a model that was read from an export, the chat template in its files."""
    exported_end_ids: frozenset[int] = frozenset()
    """For such a model, the tokens at which its generation settings stop."""
    source: str = ""
    """For a model without a run, its folder or its name on the Hub (pretrained_model.py)."""

    @property
    def name(self) -> str:
        """What the user calls it."""
        return self.source or self.manifest.name

    @property
    def id(self) -> str:
        """The id of its run, or else its `source`."""
        return self.source or self.manifest.run_id

    @property
    def end_ids(self) -> frozenset[int]:
        """Ids of all tokens that end a text or a turn."""
        pretrained = self.pretrained_files.end_ids if self.pretrained_files else ()
        return self.exported_end_ids or frozenset(
            {*self.tokenizer.end_ids, *(token for token in pretrained if 0 <= token < self.tokenizer.vocab_size)}
        )

    def prompter(self) -> Prompter:
        """Prompts this model as its users will. The caller must close it."""
        template = self.manifest.tokenizer.chat_template if self.exported_template is None else self.exported_template
        return Prompter(template, self.tokenizer)

    def generator(self) -> Inference:
        """Runs this model to generate text."""
        return Inference(self.manifest, self.model, InferenceDevice(self.device), generates=True)

    def sample(self, prompt: str, sampling: Sampling) -> Iterator[str]:
        """Yield chunks of text that continue `prompt`. No chunk ends in the middle of a character."""
        tokens = self.tokenizer.encode(prompt) or [self.tokenizer.eot_id]
        # An end at the beginning means that the model took the prompt for a complete document. Then it begins a new one.
        written = dropwhile(self._is_end, self._generate(tokens, sampling, self.generator()))
        return self._text(tokens, written, with_special=False)

    def answer(
        self,
        prompt_tokens: Sequence[int],
        sampling: Sampling,
        generator: Inference | None = None,
        cache: PromptCache | None = None,
    ) -> Iterator[str]:
        """Like `sample`, but the prompt comes from a chat template, and the text ends with the assistant's turn. It has
        the other special tokens, which `Prompter.split` needs."""
        written = self._generate(prompt_tokens, sampling, generator or self.generator(), cache)
        return self._text(prompt_tokens, written, with_special=True)

    def answer_all(
        self,
        prompts: Sequence[Sequence[int]],
        sampling: Sampling,
        *,
        deadline_s: float,
        is_enough: Callable[[int, str], bool] = lambda number, text: False,
        limits: Sequence[int] = (),
    ) -> list[str]:
        """Like `answer`, for a batch of prompts and with seed 0. An answer that is cut off ends with CUT_OFF.

        Greedy answers are those of fp32: they are written in 16 bits where that is faster, and again in fp32 after a near tie.

        Args:
            deadline_s: all answers are cut off at this `time.monotonic()`.
            is_enough: gets the number of a prompt and its answer so far, and says whether to cut that off.
            limits: for each prompt, a number of tokens that may be lower than that of `sampling`.
        """
        limits = limits or [sampling.max_tokens] * len(prompts)
        written: list[list[int]] = [[] for _ in prompts]

        def is_done(number: int, tokens: list[int]) -> bool:
            has_ended = self._is_end(tokens[-1]) or len(tokens) >= limits[number]
            return has_ended or is_enough(number, self.tokenizer.decode(tokens, with_special=True))

        def write(model: LanguageModel) -> bool:
            numbers = [number for number, tokens in enumerate(written) if not tokens]
            texts = generate_batch(
                model,
                [prompts[number] for number in numbers],
                max_tokens=sampling.max_tokens,
                sampling=(sampling.temperature, sampling.top_p),
                is_done=lambda row, tokens: is_done(numbers[row], tokens),
                deadline_s=deadline_s,
            )
            for number, tokens in zip(numbers, texts, strict=True):
                written[number] = tokens
            return all(written) or time.monotonic() >= deadline_s

        generator = self.generator()
        # A near tie between experts changes the logits by any amount, and they do not show it.
        generator.needs_fp32 = not sampling.temperature and any(map(has_experts, self.model.modules()))
        width = max(map(len, prompts), default=0) + sampling.max_tokens
        generator.run_and_finish_in_fp32(write, num_tokens=len(prompts) * width)
        return [
            "".join(self._text(prompt, tokens, with_special=True)) + CUT_OFF * self.end_ids.isdisjoint(tokens)
            for prompt, tokens in zip(prompts, written, strict=True)
        ]

    def _is_end(self, token: int) -> bool:
        return token in self.end_ids

    def _generate(
        self, tokens: Sequence[int], sampling: Sampling, generator: Inference, cache: PromptCache | None = None
    ) -> Iterator[int]:
        written: list[int] = []

        def write(model: LanguageModel) -> Iterator[int]:
            """If the GPU runs out of memory, a second call continues the text on the CPU."""
            rest = replace(sampling, max_tokens=sampling.max_tokens - len(written))
            for token in generate(model, [*tokens, *written], **asdict(rest), cache=cache):
                written.append(token)
                yield token

        return generator.stream(
            write, num_tokens=min(len(tokens) + sampling.max_tokens, self.manifest.model.max_sequence_tokens)
        )

    def _text(self, prompt_tokens: Sequence[int], new_tokens: Iterable[int], *, with_special: bool) -> Iterator[str]:
        tokens = []
        shown = ""
        for token in new_tokens:
            if self._is_end(token):
                return
            tokens.append(token)
            text = self.tokenizer.decode_after(prompt_tokens, tokens, with_special=with_special)
            if not text.endswith("\N{REPLACEMENT CHARACTER}"):
                yield text[len(shown) :]
                shown = text

    def omit_stages(self, stages: Iterable[int]) -> None:
        """Compute without these stages from now on, as a pipeline does when all peers of a stage have left.

        Raises:
            UserError: a stage does not exist, or is stage 0, which contains embedding and output head.
        """
        num_stages = len(self.manifest.parts)
        wrong = [stage for stage in stages if not 0 < stage < num_stages]
        if wrong:
            possible = f"choose from 1 to {num_stages - 1}" if num_stages > 1 else "the model is not split into stages"
            raise UserError(f"cannot skip stage {wrong[0]} of {self.name}; {possible}")
        if not isinstance(self.model, Transformer):
            return
        parts = self.model.config.stage_layers(num_stages)
        for layer in {layer for stage in stages for layer in parts[stage]}:
            del self.model.model.layers[str(layer)]


def load_trained(home: Home, run: str | None, *, round: WhichWeights = None, device: str = "cpu") -> TrainedModel:
    """The best model of a run, or the one that `round` names.

    Raises:
        UserError: there is no such run, no checkpoint yet, all checkpoints are damaged, or torch cannot use the device.
    """
    usable_device(device)  # before any output
    manifest, folder = load_run(home, run)
    store = blobs_of(folder)
    tokenizer_blob = manifest.tokenizer_blob  # first, because it raises the error for a custom model
    loaded = (
        best_weights(manifest, folder, device=device) if round is None else load_weights(manifest, folder, round=round)
    )
    model = mapped_model(manifest, store, loaded.weights)
    tokenizer_json = store.read(tokenizer_blob)
    tokenizer = Tokenizer.of_run(tokenizer_json, manifest.tokenizer)
    state = manifest.initial_state
    files = PretrainedFiles.unpack(store.read(BlobId(state.pretrained.blob))) if state.pretrained else None
    return TrainedModel(
        manifest=manifest,
        model=model.eval(),
        tokenizer=tokenizer,
        tokenizer_json=tokenizer_json,
        round=loaded.round,
        pretrained_files=files,
        read_other_parts=functools.partial(other_parts, manifest, store),
        known_base=_noted_base(find_private_file(home.root, base_path_file(folder, state).name)),
        run_folder=folder,
        lineage=read_lineage(folder, manifest),
        own_tokens=loaded.own_tokens,
        choice_notes=loaded.choice_notes,
        has_diverged=loaded.has_diverged,
        device=device,
    )


def _noted_base(file: Path | None) -> str:
    try:
        return os.fsdecode(read_state(file)) if file else ""
    except OSError:
        return ""
