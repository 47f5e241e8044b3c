"""How fast does a peer train? A real `llm-node join`, our training loop alone, and transformers' Llama with AdamW.

All train a model of the same size with the same number of tokens per step, on all cores of an otherwise idle machine.
Only ours has norms for queries and keys. The rival may use fp32 or bfloat16, eager or compiled code, and one or four
sequences per micro-batch. The speed of a shared machine changes by a third within a minute, so all comparisons are made in short
intervals: first between the rival's variants, then between the fastest of them, our loop and `join`. Compiling is not measured.

    join_tokens_per_s, bare_tokens_per_s, plain_tokens_per_s, join_over_plain
    peak_bytes, forecast_bytes       largest memory of the `join` process, and what was expected before it started
    steps                            how many of `join` were timed
    plain_variant, precision         the rival's fastest variant, and the precision that `join` has chosen
"""

import contextlib
import itertools
import json
import os
import signal
import statistics
import subprocess
import tempfile
import time
from collections.abc import Callable
from dataclasses import replace
from multiprocessing import get_context
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from model.architectures.layers.precision import DTYPES, Precision
from model.architectures.presets import PRESETS
from model.data.shards import decode_tokens
from model.hardware.memory import LOADED_LATER_BYTES
from model.training.memory_policy import best_micro_batch_size
from model.training.recipe_trial import RecipeTrial
from node.computing.compute import reuse_freed_memory
from node.peer.choose_recipe import choose_recipe
from node.peer.options import PeerOptions
from protocol.blobs.store import BlobStore
from protocol.identity import BlobId
from protocol.run.manifest import InnerSpec, Manifest, ModelSpec
from protocol.run.manifest_file import manifest_from_toml
from tests import ROOT
from tests.benchmarks.clock_runs.commands import NETWORK
from tests.benchmarks.results import Figures
from tests.net.process import command_line
from tests.node.learners.learners import batches_of, device_learner, step

Json = dict[str, Any]
MEASURED_S = 45.0
HOPELESS = 1.5
"""A variant of the rival that takes this many times as long as the best one is not measured further, and is not compiled."""
INTERVAL_S, COMPARISON_S = 2.0, 12.0
"""Two variants of the rival alternate in intervals of at least the first length, until the second time has passed."""
ROUND_S = 3 * 60.0
"""`join` runs a third of the time. With this length, it has one round per minute of its own time, as it does by default.
With steps of more than ten seconds it has fewer, because a peer does not count a long pause."""


def mean_s(run: Callable[[], object], seconds: float) -> float:
    """Mean duration of `run`, which is repeated for at least `seconds`."""
    count, started_s = 0, time.perf_counter()
    while not count or time.perf_counter() - started_s < seconds:
        run()
        count += 1
    return (time.perf_counter() - started_s) / count


class Loop:
    """A training loop in a process of its own, which only computes when it is asked.

    Args:
        prepare: called in the new process with `arguments`; returns a function that computes for a given time and
            returns the seconds of a step.
    """

    def __init__(self, prepare: Callable[..., Callable[[float], float]], *arguments: Any) -> None:
        context = get_context("spawn")
        self._connection, theirs = context.Pipe()
        self._process = context.Process(target=_serve, args=(theirs, prepare, arguments), daemon=True)
        self._process.start()
        theirs.close()
        self._connection.recv()  # it is ready

    def step_s(self, seconds: float) -> float:
        """Compute for at least `seconds`, and return the seconds per step."""
        self._connection.send(seconds)
        return float(self._connection.recv())

    def close(self) -> None:
        """End the process."""
        self._connection.send(None)
        self._process.join()


def _serve(
    connection: Connection, prepare: Callable[..., Callable[[float], float]], arguments: tuple[Any, ...]
) -> None:
    reuse_freed_memory()  # as in a peer; the rival gains from it, too
    measure = prepare(*arguments)
    connection.send(None)
    while (seconds := connection.recv()) is not None:
        connection.send(measure(seconds))


# ---- our training loop


def precision_named(name: str) -> Precision:
    """The inverse of `str`."""
    return Precision(DTYPES[name.split()[-1]], int8=name.startswith("int8"))


def bare(folder: Path, precision: str) -> Callable[[float], float]:
    """The trainer that `join` uses, with the settings that it chooses."""
    manifest, store = manifest_from_toml((folder / "run.toml").read_text()), BlobStore(folder / "home" / "prepared")
    tokens = decode_tokens(store.read(BlobId(manifest.data.heldout)), manifest.model.vocab_size)
    batches = batches_of(manifest, store)
    options = PeerOptions()
    recipe = choose_recipe(options, options.estimate_memory(manifest))
    learner = device_learner(manifest, heldout=tokens, recipe=replace(recipe, precision=precision_named(precision)))
    step(learner, batches)
    return lambda seconds: mean_s(lambda: step(learner, batches), seconds)


# ---- the rival


def plain(config: ModelSpec, inner: InnerSpec, variant: Json) -> Callable[[float], float]:
    """A plain loop with transformers' Llama."""
    from transformers import LlamaConfig, LlamaForCausalLM

    shape = LlamaConfig(
        vocab_size=config.vocab_size,
        hidden_size=config.hidden_size,
        intermediate_size=config.intermediate_size,
        num_hidden_layers=config.num_layers,
        num_attention_heads=config.num_heads,
        num_key_value_heads=config.num_kv_heads,
        max_position_embeddings=config.max_sequence_tokens,
        tie_word_embeddings=config.tie_embeddings,
    )
    model: Any = LlamaForCausalLM(shape)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-4, fused=True)
    computed: Any = torch.compile(model) if variant["compiled"] else model
    count: int = variant["micro_batch_size"]
    tokens: Tensor = torch.randint(config.vocab_size, (count, inner.sequence_tokens))

    def gradient() -> None:
        with torch.autocast("cpu", dtype=torch.bfloat16, enabled=variant["precision"] == "bf16"):
            loss = computed(input_ids=tokens, labels=tokens).loss
        loss.backward()

    def step_s(seconds: float) -> float:
        gradient_s = mean_s(gradient, seconds) / count
        return inner.step_sequences * gradient_s + mean_s(optimizer.step, 0.0)

    step_s(0.0)
    return step_s


def fastest_plain(config: ModelSpec, inner: InnerSpec) -> tuple[str, Loop]:
    """The name and the loop of the rival's fastest variant. Each variant is compared with the fastest one so far."""
    best: tuple[str, Loop] | None = None
    hopeless = set()
    trial = RecipeTrial(model=config, device=torch.device("cpu"), sequence_tokens=inner.sequence_tokens)
    is_bf16_usable = trial.matmul_s(torch.bfloat16) < 3 * trial.matmul_s(torch.float32)
    precisions = ["fp32", "bf16"] if is_bf16_usable else ["fp32"]
    for compiles, precision, micro_batch_size in itertools.product((False, True), precisions, (1, 4)):
        if (precision, micro_batch_size) in hopeless:
            continue
        variant = {"precision": precision, "compiled": compiles, "micro_batch_size": micro_batch_size}
        new = (
            f"{precision}, micro-batch size {micro_batch_size}" + ", compiled" * compiles,
            Loop(plain, config, inner, variant),
        )
        if best is None:
            best = new
            continue
        until_s, best_s, new_s = time.monotonic() + COMPARISON_S, 0.0, 0.0
        while time.monotonic() < until_s and new_s <= HOPELESS * best_s:
            best_s, new_s = best_s + best[1].step_s(INTERVAL_S), new_s + new[1].step_s(INTERVAL_S)
        print(f"  plain, {new[0]}: {best_s / new_s:.2f} times as fast as {best[0]}", flush=True)
        if new_s > HOPELESS * best_s:
            hopeless.add((precision, micro_batch_size))
        best, slower = (new, best) if new_s < best_s else (best, new)
        slower[1].close()
    assert best is not None
    return best


# ---- join


class Join:
    """A real peer beside the bootstrap node that it joins. It is suspended except while `step_s` measures a step."""

    def __init__(self, folder: Path, stack: contextlib.ExitStack) -> None:
        bootstrap = _start(stack, "bootstrap", str(folder / "run.toml"), "--share-secrets", f"--home={folder / 'home'}")
        link = _wait_for(bootstrap, "serving")["link"]
        self._peer = _start(stack, "join", f"--peer={link}", f"--home={folder / 'peer'}", "--device=cpu")
        _wait_for(self._peer, "listening")
        self.first_bytes = self.memory_bytes("VmRSS")
        self.precision = _wait_for(self._peer, "training")["precision"]
        self.step_s()

    def step_s(self) -> float:
        """The seconds until the next step has ended, including all other work, such as that at the end of a round."""
        self._peer.send_signal(signal.SIGCONT)
        found = mean_s(lambda: _wait_for(self._peer, "step"), 0.0)
        self._peer.send_signal(signal.SIGSTOP)
        return found

    def memory_bytes(self, kind: str) -> int:
        """The RAM that the peer uses now (`VmRSS`) or has used at most (`VmHWM`)."""
        lines = Path(f"/proc/{self._peer.pid}/status").read_text().splitlines()
        return next(int(line.split()[1]) << 10 for line in lines if line.startswith(kind))


def _start(stack: contextlib.ExitStack, *arguments: str) -> subprocess.Popen[str]:
    environment = dict(os.environ) | {"PYTHONUNBUFFERED": "1"}
    line = command_line(*arguments, *NETWORK, "--events")
    node = stack.enter_context(subprocess.Popen(line, cwd=ROOT, env=environment, stdout=subprocess.PIPE, text=True))
    stack.callback(node.kill)
    return node


def _wait_for(process: subprocess.Popen[str], name: str) -> Json:
    assert process.stdout is not None
    for line in process.stdout:
        event: Json = json.loads(line)
        if event["event"] == name:
            return event
    raise RuntimeError(f"a node ended before its event {name!r}")


# ----


def _init(preset: str, folder: Path) -> Manifest:
    init = ("init", str(folder / "run.toml"), f"--model={preset}", "--data=stdlib", f"--home={folder / 'home'}")
    # All use the smallest batch size, as a peer on a CPU does. The longer rounds would make the batches of `join` grow.
    settings = "--set=sync.partners=0", f"--set=sync.planned_round_s={ROUND_S}", "--set=inner.steps_grow=false"
    # `join` may use 2 % of all time to measure its loss. A short text keeps this near 2 % of its own time.
    heldout = f"--heldout-tokens={min(max(2**36 // PRESETS[preset].num_parameters, 2048), 8192)}"
    subprocess.run(command_line(*init, *settings, heldout), cwd=ROOT, check=True, stdout=subprocess.DEVNULL)
    return manifest_from_toml((folder / "run.toml").read_text())


def measure(preset: str) -> Figures:
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="training-")))
        manifest = _init(preset, folder)
        step_tokens = manifest.inner.step_sequences * manifest.inner.sequence_tokens
        best, rival = fastest_plain(manifest.decoder, manifest.inner)
        stack.callback(rival.close)
        joined = Join(folder, stack)
        loops = {"bare": stack.enter_context(contextlib.closing(Loop(bare, folder, joined.precision))), "plain": rival}
        joined.step_s()  # it catches up with the rounds that it has missed meanwhile
        times: list[dict[str, float]] = []
        while sum(interval["join"] for interval in times) < MEASURED_S:
            join_s = joined.step_s()
            times.append({"join": join_s} | {name: loop.step_s(0.7 * join_s) for name, loop in loops.items()})
            print(
                "  interval:", ", ".join(f"{name} {step_tokens / s:.0f}" for name, s in times[-1].items()), flush=True
            )
        peak_bytes = joined.memory_bytes("VmHWM")
    means = {name: statistics.mean(interval[name] for interval in times) for name in times[0]}
    estimate = replace(PeerOptions().estimate_memory(manifest), precision=precision_named(joined.precision))
    needed = estimate.needed_bytes(micro_batch_size=best_micro_batch_size(estimate)) + estimate.ema_bytes()
    return {
        "join_tokens_per_s": round(step_tokens / means["join"], 1),
        "bare_tokens_per_s": round(step_tokens / means["bare"], 1),
        "plain_tokens_per_s": round(step_tokens / means["plain"], 1),
        "plain_variant": best,
        "precision": joined.precision,
        "join_over_plain": round(means["plain"] / means["join"], 3),
        "peak_bytes": peak_bytes,
        "forecast_bytes": round(joined.first_bytes + LOADED_LATER_BYTES + needed),
        "steps": len(times),
    }
