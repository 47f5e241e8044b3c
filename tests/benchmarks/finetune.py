"""How well and how fast does one peer fine-tune? LoRA on SmolLM2-135M-Instruct, beside trl's `SFTTrainer`.

    python -m tests.benchmarks.finetune [--json] [--data tutorial] [--steps 8] [--threads N] [--variant NAME]

Both train one epoch on the conversations of python_chats.py or of the tutorial, with the same tokens, loss mask,
number of steps, AdamW and constant learning rate.
Each forms its own batches and initial adapters, and measures its own held-out loss.
Ours is the learner of `join` with the settings that it chooses, without a network. The rival first tries several
ways of batching, and uses the fastest. It has no activation checkpointing, and uses bf16 if that is faster on this CPU.
Neither compiles. They alternate their steps, because the speed of a shared machine changes.

The last line is one JSON object with

    our_loss, trl_loss, loss_ratio                 held-out losses after training; the aim is a ratio within 2 % of 1
    our_start_loss, trl_start_loss                 the same before training
    our_tokens_per_s, trl_tokens_per_s             without padding, and without the first step
    speed_ratio                                    ours over theirs; the aim is 1.2, and 2 on the tutorial's data
    precision, trl_variant, steps, tokens, cpu     what was compared
"""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import torch
from torch import Tensor

from bootstrap.creation.new_run import RunRequest, make_run
from model.architectures.lora import SCALE
from model.data.batch_format import token_ids
from model.data.packing import pack
from model.data.shards import ShardIndex, Tokens, boundary, decode_tokens
from model.hardware.devices import cpu_description
from model.training.optimizer import CLIP_NORM
from model.training.optimizer_table import BETAS
from model.training.recipe_trial import RecipeTrial
from node.peer.choose_recipe import choose_recipe
from node.peer.options import PeerOptions
from node.runtime.compute import reuse_freed_memory
from protocol.blobs.store import BlobStore
from protocol.identity import BlobId, Identity
from protocol.run.manifest import Manifest
from tests import ROOT
from tests.benchmarks.harness import arguments_for, finish
from tests.model.formats.real_models import download
from tests.node.learners.learners import device_learner

Json = dict[str, Any]
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TUTORIAL = ROOT / "docs" / "examples" / "juniper.jsonl"
_IGNORED = -100


@dataclass(frozen=True, kw_only=True)
class Batching:
    """A step has `step_conversations`. We pack them into `step_sequences` of about `sequence_tokens`. The rival tries
    each of the `micro_batch_sizes`."""

    step_conversations: int
    step_sequences: int
    sequence_tokens: int
    micro_batch_sizes: tuple[int, ...]
    heldout_tokens: int

    @property
    def variants(self) -> dict[str, Json]:
        """The rival's ways of batching. trl's `packing` also uses padding-free batches, but then the number of steps
        could not be chosen."""
        largest = max(self.micro_batch_sizes)
        grouped = {"per_device_train_batch_size": largest, "train_sampling_strategy": "group_by_length"}
        return {
            f"padding-free, micro-batch size {size}": {"per_device_train_batch_size": size, "padding_free": True}
            for size in self.micro_batch_sizes
        } | {f"grouped by length, micro-batch size {largest}": grouped}


BATCHING = {
    "python": Batching(
        step_conversations=32, step_sequences=4, sequence_tokens=512, micro_batch_sizes=(8, 16), heldout_tokens=4096
    ),
    "tutorial": Batching(
        step_conversations=6, step_sequences=2, sequence_tokens=144, micro_batch_sizes=(6,), heldout_tokens=384
    ),
}
"""By the name of the data. The tutorial's steps are those that `train` chooses."""


@dataclass(frozen=True)
class Task:
    """What both train on. `conversations` are stored tokens, each with its two boundaries."""

    manifest: Manifest
    store: BlobStore
    folder: Path
    conversations: list[Tokens]
    heldout: Tokens
    batching: Batching

    @property
    def num_steps(self) -> int:
        return len(self.conversations) // self.batching.step_conversations


def prepare(folder: Path, *, data: str, num_steps: int) -> Task:
    """Make a run as `init` does, and take the first conversations of its shuffled data."""
    batching = BATCHING[data]
    settings = {
        "inner.lora_rank": 16,
        "inner.optimizer": "adamw",
        "inner.sequence_tokens": batching.sequence_tokens,
        "inner.step_sequences": batching.step_sequences,
    }
    chats = TUTORIAL
    if data == "python":
        chats = folder / "chats.jsonl"
        chats.write_bytes(subprocess.check_output([sys.executable, ROOT / "tests" / "benchmarks" / "python_chats.py"]))
    store = BlobStore(folder / "blobs")
    organiser = Identity.generate(bytes(32)).peer_id
    request = RunRequest(
        name="finetune",
        organiser=organiser,
        model=MODEL,
        data=[str(chats)],
        heldout_tokens=batching.heldout_tokens,
        overrides=settings,
    )
    manifest = make_run(request, store)
    assert manifest.data.index is not None

    def read(blob: str) -> Tokens:
        return decode_tokens(store.read(BlobId(blob)), manifest.model.vocab_size)

    shards = [read(blob) for blob, _ in ShardIndex.unpack(store.read(BlobId(manifest.data.index))).entries]
    conversations = _split(np.concatenate(shards))
    size = batching.step_conversations
    if len(conversations) < num_steps * size:
        raise SystemExit(f"the data is enough for {len(conversations) // size} steps; lower --steps")
    return Task(manifest, store, folder, conversations[: num_steps * size], read(manifest.data.heldout), batching)


def _split(tokens: Tokens) -> list[Tokens]:
    edge = np.array([boundary(tokens.dtype)], tokens.dtype)
    chunks = (chunk[chunk != edge] for chunk in np.split(tokens, np.flatnonzero(tokens == edge)))
    return [np.concatenate([edge, chunk, edge]) for chunk in chunks if (chunk[1:] >= 0).any()]


def our_batches(task: Task) -> tuple[Tensor, ...]:
    """One batch per step. The sequences are just long enough for all conversations to fit into these steps."""
    tokens = np.concatenate(task.conversations)
    num_sequences = task.num_steps * task.batching.step_sequences
    packings = (pack(tokens, length + 1) for length in itertools.count(task.batching.sequence_tokens // 2, 8))
    packed = next(each for each in packings if len(each) <= num_sequences)
    return torch.from_numpy(np.random.default_rng(0).permutation(packed)).long().tensor_split(task.num_steps)


def _example(conversation: Tokens) -> dict[str, list[int]]:
    tokens = conversation[1:-1]
    return {
        "input_ids": np.maximum(tokens, ~tokens).tolist(),
        "labels": np.where(tokens < 0, _IGNORED, tokens).tolist(),
    }


def rival(task: Task, variant: Json, *, num_steps: int) -> Any:
    """An `SFTTrainer` with the settings of the run."""
    from datasets import Dataset
    from peft import LoraConfig
    from transformers import AutoModelForCausalLM, AutoTokenizer
    from trl import SFTConfig, SFTTrainer

    inner = task.manifest.inner
    trial = RecipeTrial.of_run(task.manifest, torch.device("cpu"))
    settings = SFTConfig(
        output_dir=str(task.folder / "trl"),
        max_steps=num_steps,
        gradient_accumulation_steps=task.batching.step_conversations // variant["per_device_train_batch_size"],
        max_length=None,
        learning_rate=inner.lr,
        lr_scheduler_type="constant",
        optim="adamw_torch_fused",
        adam_beta1=BETAS[0],
        adam_beta2=BETAS[1],
        weight_decay=inner.weight_decay,
        max_grad_norm=CLIP_NORM,
        activation_checkpointing=False,
        bf16=trial.matmul_s(torch.bfloat16) < trial.matmul_s(torch.float32),
        use_cpu=True,
        save_strategy="no",
        logging_strategy="no",
        report_to="none",
        disable_tqdm=True,
        **variant,
    )
    torch.manual_seed(0)
    folder = download(MODEL)
    return SFTTrainer(
        AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32),
        args=settings,
        train_dataset=Dataset.from_list([_example(each) for each in task.conversations]),
        processing_class=AutoTokenizer.from_pretrained(folder),
        peft_config=LoraConfig(
            r=inner.lora_rank,
            lora_alpha=int(SCALE * inner.lora_rank),
            target_modules="all-linear",
            task_type="CAUSAL_LM",
        ),
    )


@dataclass(frozen=True)
class Step:
    seconds: float
    num_tokens: int


def train_rival(trainer: Any, *, after_step: Callable[[], None] = lambda: None) -> list[Step]:
    """Train, and time each step. Loading its data and `after_step` are not timed."""
    from transformers import TrainerCallback

    steps: list[Step] = []
    sizes: list[int] = []
    training_step = trainer.training_step

    def counted(model: Any, inputs: Json, *others: Any) -> Any:
        sizes.append(int(inputs["attention_mask"].sum()) if "attention_mask" in inputs else inputs["input_ids"].numel())
        return training_step(model, inputs, *others)

    class Timer(TrainerCallback):  # type: ignore[misc]
        def on_step_begin(self, *_: object, **__: object) -> None:
            sizes.clear()
            self.started_s = time.perf_counter()

        def on_step_end(self, *_: object, **__: object) -> None:
            steps.append(Step(time.perf_counter() - self.started_s, sum(sizes)))
            after_step()

    trainer.training_step = counted
    trainer.add_callback(Timer())
    trainer.train()
    return steps


@torch.no_grad()
def rival_loss(model: Any, heldout: Tokens) -> float:
    """The loss of each held-out conversation alone, in nats per trained token."""
    nats = 0.0
    num_targets = 0
    for conversation in _split(heldout):
        inputs = {name: torch.tensor([values]) for name, values in _example(conversation).items()}
        count = int((inputs["labels"][:, 1:] != _IGNORED).sum())
        nats += count * float(model(**inputs).loss)
        num_targets += count
    return nats / num_targets


def tokens_per_s(steps: list[Step]) -> float:
    """The first step is left out, because it allocates memory and chooses kernels."""
    return sum(step.num_tokens for step in steps[1:]) / sum(step.seconds for step in steps[1:])


def fastest_variant(task: Task) -> str:
    speeds = {}
    for name, variant in task.batching.variants.items():
        speeds[name] = tokens_per_s(train_rival(rival(task, variant, num_steps=2)))
        print(f"  trl, {name}: {speeds[name]:.0f} tokens/s", flush=True)
    return max(speeds, key=speeds.__getitem__)


def measure(task: Task, *, num_threads: int, variant: str | None) -> Json:
    """Train both alternately."""
    options = PeerOptions(device="cpu", threads=num_threads)
    recipe = choose_recipe(options, options.estimate_memory(task.manifest))
    variant = variant or fastest_variant(task)
    trainer = rival(task, task.batching.variants[variant], num_steps=task.num_steps)
    learner = device_learner(task.manifest, heldout=task.heldout, store=task.store, recipe=recipe)
    result = {"our_start_loss": learner.evaluate(), "trl_start_loss": rival_loss(trainer.model, task.heldout)}
    batches = our_batches(task)
    ours: list[Step] = []

    def our_step() -> None:
        batch = batches[len(ours)]
        started_s = time.perf_counter()
        [*learner.train(batch)]
        ours.append(Step(time.perf_counter() - started_s, _num_real(batch)))

    theirs = train_rival(trainer, after_step=our_step)
    num_tokens = sum(step.num_tokens for step in ours)
    assert num_tokens == sum(step.num_tokens for step in theirs), "both must have trained on the same tokens"
    result |= {"our_loss": learner.evaluate(), "trl_loss": rival_loss(trainer.model, task.heldout)}
    result |= {"our_tokens_per_s": tokens_per_s(ours), "trl_tokens_per_s": tokens_per_s(theirs)}
    result["loss_ratio"] = result["our_loss"] / result["trl_loss"]
    result["speed_ratio"] = result["our_tokens_per_s"] / result["trl_tokens_per_s"]
    compared = {"precision": str(recipe.precision), "trl_variant": variant, "steps": len(ours), "tokens": num_tokens}
    return {name: round(value, 4) for name, value in result.items()} | compared


def _num_real(batch: Tensor) -> int:
    """The tokens without padding. In this model's conversations, no token has the id 0."""
    return int(token_ids(batch).count_nonzero())


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    parser.add_argument("--data", choices=list(BATCHING), default="python")
    parser.add_argument("--steps", type=int, default=8, choices=range(2, 100), metavar="N")
    parser.add_argument(
        "--threads", type=int, default=0, help="for both; use 1 on a busy machine, where torch's threads wait long"
    )
    parser.add_argument("--variant", help="the rival's batching; by default the fastest")
    arguments = parser.parse_args()
    if arguments.variant not in (None, *(variants := BATCHING[arguments.data].variants)):
        parser.error(f"--variant must be one of {list(variants)}")
    os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"  # trl reports its use
    reuse_freed_memory()  # as in a peer; the rival gains from it, too
    print(cpu_description())
    with tempfile.TemporaryDirectory(prefix="finetune-") as place:
        result = measure(
            prepare(Path(place), data=arguments.data, num_steps=arguments.steps),
            num_threads=arguments.threads,
            variant=arguments.variant,
        )
    for name, key in (("ours", "our"), ("trl", "trl")):
        print(
            f"{name}: held-out loss {result[f'{key}_start_loss']:.3f} before and {result[f'{key}_loss']:.3f} after "
            f"training, {result[f'{key}_tokens_per_s']:.0f} tokens/s"
        )
    finish(result | {"cpu": cpu_description()}, arguments)


if __name__ == "__main__":
    main()
