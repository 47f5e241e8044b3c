"""How well and how fast does one peer fine-tune? LoRA on SmolLM2-135M-Instruct, beside trl's `SFTTrainer`.

Both train on conversations of the tutorial, with the same tokens, loss mask,
number of steps, AdamW and constant learning rate.
Each forms its own batches and initial adapters, and measures its own held-out loss.
Ours is the learner of `join` with the settings that it chooses, without a network. The rival first tries several
ways of batching, and uses the fastest. It has no activation checkpointing, and uses bf16 if that is faster on this CPU.
Neither compiles. They alternate their steps, because the speed of a shared machine changes.

    our_loss, trl_loss, loss_ratio                 held-out losses after training; the aim is a ratio within 2 % of 1
    our_start_loss, trl_start_loss                 the same before training
    our_tokens_per_s, trl_tokens_per_s             without padding, and without the first step
    speed_ratio                                    ours over theirs; the aim is 2
    precision, trl_variant, steps, tokens          what was compared
"""

from __future__ import annotations

import itertools
import os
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
from tests.benchmarks.results import Figures
from tests.model.formats.real_models import download
from tests.node.learners.learners import device_learner

Json = dict[str, Any]
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TUTORIAL = ROOT / "docs" / "examples" / "juniper.jsonl"
NUM_STEPS = 8
STEP_CONVERSATIONS = 6
"""We pack them into the sequences of SETTINGS, which are those that `train` chooses for the tutorial."""
SETTINGS = {"inner.lora_rank": 16, "inner.optimizer": "adamw", "inner.sequence_tokens": 144, "inner.step_sequences": 2}
VARIANTS: dict[str, Json] = {
    "padded": {},
    "padding-free": {"padding_free": True},
    "grouped by length": {"train_sampling_strategy": "group_by_length"},
}
"""The rival's ways of batching. trl's `packing` is also padding-free, but then the number of steps could not be chosen."""
_IGNORED = -100


@dataclass(frozen=True)
class Task:
    """What both train on. `conversations` are stored tokens, each with its two boundaries."""

    manifest: Manifest
    store: BlobStore
    folder: Path
    conversations: list[Tokens]
    heldout: Tokens


def prepare(folder: Path) -> Task:
    """Make a run as `init` does, and take the first conversations of its shuffled data."""
    store = BlobStore(folder / "blobs")
    organiser = Identity.generate(bytes(32)).peer_id
    request = RunRequest(
        name="finetune", organiser=organiser, model=MODEL, data=[str(TUTORIAL)], heldout_tokens=384, overrides=SETTINGS
    )
    manifest = make_run(request, store)
    assert manifest.data.index is not None

    def read(blob: str) -> Tokens:
        return decode_tokens(store.read(BlobId(blob)), manifest.model.vocab_size)

    shards = [read(blob) for blob, _ in ShardIndex.unpack(store.read(BlobId(manifest.data.index))).entries]
    conversations = _split(np.concatenate(shards))[: NUM_STEPS * STEP_CONVERSATIONS]
    return Task(manifest, store, folder, conversations, read(manifest.data.heldout))


def _split(tokens: Tokens) -> list[Tokens]:
    edge = np.array([boundary(tokens.dtype)], tokens.dtype)
    chunks = (chunk[chunk != edge] for chunk in np.split(tokens, np.flatnonzero(tokens == edge)))
    return [np.concatenate([edge, chunk, edge]) for chunk in chunks if (chunk[1:] >= 0).any()]


def our_batches(task: Task) -> tuple[Tensor, ...]:
    """One batch per step. The sequences are just long enough for all conversations to fit into these steps."""
    tokens = np.concatenate(task.conversations)
    num_sequences = NUM_STEPS * task.manifest.inner.step_sequences
    packings = (pack(tokens, length + 1) for length in itertools.count(task.manifest.inner.sequence_tokens // 2, 8))
    packed = next(packing for packing in packings if len(packing) <= num_sequences)
    return torch.from_numpy(np.random.default_rng(0).permutation(packed)).long().tensor_split(NUM_STEPS)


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
        per_device_train_batch_size=STEP_CONVERSATIONS,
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
        train_dataset=Dataset.from_list([_example(conversation) for conversation in task.conversations]),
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
    for name, variant in VARIANTS.items():
        speeds[name] = tokens_per_s(train_rival(rival(task, variant, num_steps=2)))
        print(f"  trl, {name}: {speeds[name]:.0f} tokens/s", flush=True)
    return max(speeds, key=speeds.__getitem__)


def compare(task: Task) -> Figures:
    """Train both alternately."""
    options = PeerOptions(device="cpu", precision="auto")
    recipe = choose_recipe(options, options.estimate_memory(task.manifest))
    variant = fastest_variant(task)
    trainer = rival(task, VARIANTS[variant], num_steps=NUM_STEPS)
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


def measure() -> Figures:
    os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"  # trl reports its use
    reuse_freed_memory()  # as in a peer; the rival gains from it, too
    with tempfile.TemporaryDirectory(prefix="finetune-") as folder:
        return compare(prepare(Path(folder)))
