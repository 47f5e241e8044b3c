"""Do three peers reach a higher reward with GRPO than one trainer alone, after the same number of steps each?

    python -m tests.benchmarks.grpo [--json] [--seeds 3] [--steps 100] [--lr 0.001] [--alone]

A tiny model with random weights learns the sums of docs/examples/grpo.py. The first peer hosts the run. The reward is the
exact probability of the right answer, as a mean over all prompts. It takes about two minutes per seed.
"""

import contextlib
import runpy
import statistics
import tempfile
import time
from dataclasses import dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
from transformers import TrainerCallback

import llm_node
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.library_runs.peers import LISTEN
from tests.benchmarks.library_runs.swarms import FORKS, forked
from tests.llm_node.api.tiny_model import SUM_WORDS, save_tiny_model

NUM_PEERS = 3
ROUND_S = 1.5
STEP_S = 0.3
"""Each peer sleeps until its step has taken this long. So three processes on two cores are like three machines."""
_EXAMPLE = Path(__file__).parents[2] / "docs" / "examples" / "grpo.py"


@dataclass(frozen=True, slots=True, kw_only=True)
class Setting:
    """`folder` has the initial model."""

    folder: Path
    seed: int
    steps: int
    lr: float


class _Pace(TrainerCallback):  # type: ignore[misc]
    """Lets all peers start together, and gives them the same speed."""

    def __init__(self, parent: Connection, peer: llm_node.SwarmCallback) -> None:
        self._parent = parent
        self._peer = peer
        self._next_s = 0.0

    def on_train_begin(self, *args: Any, **given: Any) -> None:
        assert self._peer.swarm is not None
        self._parent.send(self._peer.swarm.link)
        while not self._parent.poll(0.05):
            self._peer.swarm.step(0)

    def on_step_begin(self, *args: Any, **given: Any) -> None:
        time.sleep(max(self._next_s - time.monotonic(), 0.0))
        self._next_s = time.monotonic() + STEP_S


def _train(setting: Setting, name: str, callbacks: list[Any]) -> float:
    torch.set_num_threads(1)
    example = runpy.run_path(str(_EXAMPLE))
    quiet = {"disable_tqdm": True, "logging_strategy": "no"}
    trainer = example["new_trainer"](
        str(setting.folder / "model"),
        str(setting.folder / name),
        steps=setting.steps,
        lr=setting.lr,
        callbacks=callbacks,
        seed=setting.seed,
        **quiet,
    )
    trainer.train()
    tasks = example["TASKS"]
    prompts = trainer.processing_class([task["prompt"] for task in tasks], return_tensors="pt")["input_ids"]
    answers = trainer.processing_class.convert_tokens_to_ids([task["answer"] for task in tasks])
    with torch.no_grad():
        return float(trainer.model(prompts).logits[:, -1].softmax(dim=-1)[range(len(tasks)), answers].mean())


def _peer(parent: Connection, setting: Setting, number: int, link: str) -> None:
    options = [f"--listen={LISTEN}"]
    host = llm_node.Host(settings={"sync.round_s": ROUND_S}, options=options)
    callback = llm_node.SwarmCallback(link or host, home=setting.folder / f"home-{number}", options=options)
    parent.send(_train(setting, f"peer-{number}", [callback, _Pace(parent, callback)]))


def _in_swarm(setting: Setting) -> list[float]:
    with contextlib.ExitStack() as cleanup:
        host = cleanup.enter_context(forked(_peer, setting, 0, ""))[1]
        link = host.recv()
        others = [cleanup.enter_context(forked(_peer, setting, number, link))[1] for number in range(1, NUM_PEERS)]
        for peer in others:
            peer.recv()
        for peer in (host, *others):
            peer.send("start")
        return [peer.recv() for peer in (host, *others)]


def main() -> None:
    """Run the seeds one after the other."""
    parser = arguments_for(__doc__)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=100)
    parser.add_argument("--lr", type=float, default=0.001)
    parser.add_argument("--alone", action="store_true", help="only the single trainer, to choose its learning rate")
    arguments = parser.parse_args()
    FORKS.set_forkserver_preload(["trl.trainer.grpo_trainer", forked.__module__])
    rewards: dict[str, list[float]] = {"one": [], "three": []}
    for seed in range(arguments.seeds):
        with tempfile.TemporaryDirectory(prefix="grpo-") as folder:
            setting = Setting(folder=Path(folder), seed=seed, steps=arguments.steps, lr=arguments.lr)
            torch.manual_seed(seed)
            save_tiny_model(setting.folder / "model", SUM_WORDS, width=64)
            rewards["one"].append(_train(setting, "alone", []))
            peers = [] if arguments.alone else _in_swarm(setting)
            rewards["three"] += [statistics.fmean(peers)] if peers else []
        print(f"seed {seed}: one {rewards['one'][-1]:.3f}, three {[round(each, 4) for each in peers]}", flush=True)
    finish({"steps": arguments.steps, "lr": arguments.lr, "rewards": rewards}, arguments)


if __name__ == "__main__":
    main()
