"""DPO on public pairs: one step beside trl's, a whole run beside trl (dpo_rival.py), and a run with a friend.

transformers judges all exports on the test pairs, with the base as the reference. `chosen_loss` is the usual loss of the chosen
answers, which shows whether they have become less likely. Each contender has one thread, and all times are CPU seconds.
"""

import contextlib
import json
import tempfile
from functools import cache
from pathlib import Path

import torch
from torch import Tensor
from torch.nn import functional as F
from transformers import AutoModelForCausalLM, AutoTokenizer

from protocol.run.manifest import DPO_BETA
from tests.benchmarks.clock_runs.commands import NETWORK, Command, wait_for_end, watch
from tests.benchmarks.finetune_runs.contenders import FineTune, last_line_of
from tests.benchmarks.finetune_runs.judge import Encoded, answer_logits
from tests.benchmarks.results import Figures
from tests.benchmarks.size_runs.meter import MachineMeter
from tests.model.formats.real_models import download
from tests.model.training.pairs import Pair, dpo_run, ours_and_trl, with_adapters

RIVAL_RATE = 1e-3
"""It gives a lower test loss than 1e-4 and 3e-4, which reach 71 and 75 %."""
_PEER = "--threads=1", "--no-public-relays", *NETWORK
_STEP_PAIRS = 4
_BATCH_SIZE = 16


def read_pairs(task: Path, split: str) -> list[Pair]:
    return [*map(json.loads, (task / f"{split}.jsonl").read_text().splitlines())]


def one_step(run: FineTune, tasks: Path) -> Figures:
    """The loss and the gradient of both for the first pairs, with the same random adapters."""
    model = download(run.model)
    with tempfile.TemporaryDirectory(prefix="finetune-") as place:
        settings = {"inner.lora_rank": run.rank, "inner.sequence_tokens": 256}
        prepared = dpo_run(Path(place), model, data=[str(tasks / run.task / "train.jsonl")], settings=settings)
        pairs = read_pairs(tasks / run.task, "train")[:_STEP_PAIRS]
        own, theirs = ours_and_trl(prepared, with_adapters(model, run.rank), pairs, std=0.01)
    error = (own.gradient - theirs.gradient).norm() / theirs.gradient.norm()
    return {"pairs": len(pairs), "ours": own.loss, "rival": theirs.loss, "gradient_error": float(f"{error:.2g}")}


def beside_trl(run: FineTune, tasks: Path) -> Figures:
    """Ours has its default rate."""
    task = tasks / run.task
    own = _ours(run, tasks, num_peers=1)
    print(own, flush=True)
    rival = _rival(run, task, rate=RIVAL_RATE)
    return {
        "pairs": {split: len(read_pairs(task, split)) for split in ("train", "test")},
        "base": _judged(download(run.model), task, base=run.model),
        "ours": own,
        "rival": rival,
        **{f"{part}_speedup": round(rival[f"{part}_s"] / own[f"{part}_s"], 2) for part in ("training", "export")},
    }


def with_a_friend(run: FineTune, tasks: Path) -> Figures:
    """The run waits for the friend. The times are the organiser's."""
    return _ours(run, tasks, num_peers=2)


def _ours(run: FineTune, tasks: Path, *, num_peers: int) -> Figures:
    """The times include those of the bootstrap node."""
    download(run.model)
    with tempfile.TemporaryDirectory(prefix="finetune-") as place, contextlib.ExitStack() as stack:
        folder = Path(place)
        options = [*run.options(tasks), "--dpo", "--seed=0", f"--min-peers={num_peers}", "--output=model"]
        train = stack.enter_context(
            Command("organiser", ["train", *options, "--http=127.0.0.1:0", *_PEER], folder=folder)
        )
        peers = [train]
        if num_peers > 1:
            joining = ["join", f"--peer={train.wait_for_link()}", *_PEER]
            peers.append(
                stack.enter_context(Command("friend", joining, folder=folder, prefix=["env", "HF_HUB_OFFLINE=1"]))
            )
        watch(peers)
        print(train.finish(), flush=True)
        wait_for_end(peers)

        def cpu_s(start_s: float, end_s: float) -> float:
            return round(train.peer_cpu.used_s(start_s, end_s) + train.bootstrap_cpu.used_s(start_s, end_s), 1)

        started, steps = train.events("training")[0], train.events("step")
        tokens = [sum(step["tokens"] for step in peer.events("step")) for peer in peers]
        return {
            "training_s": cpu_s(started["t"], steps[-1]["t"]),
            "export_s": cpu_s(train.started_s, train.time_of("The model is in ")),
            "steps": len(steps),
            "rate": started["lr"],
            "precision": started["precision"],
            "friend_fraction": round(1 - tokens[0] / sum(tokens), 3),
            **_judged(folder / "model", tasks / run.task, base=run.model),
        }


def _rival(run: FineTune, task: Path, *, rate: float) -> Figures:
    with tempfile.TemporaryDirectory(prefix="finetune-") as output:
        arguments = [download(run.model), task, output, f"--rate={rate}", f"--epochs={run.epochs}"]
        figures = last_line_of("dpo_rival", arguments, MachineMeter(), one_thread=True)
        return figures | {"rate": rate} | _judged(Path(output), task, base=run.model)


def _judged(model: Path, task: Path, *, base: str) -> Figures:
    (own, num_tokens), (reference, _) = (_log_probabilities(folder, task) for folder in (model, download(base)))
    margins = (own - reference) @ torch.tensor([1.0, -1.0])
    return {
        "accuracy": round(float(margins.sign().mean() + 1) / 2, 3),
        "loss": round(float(-F.logsigmoid(DPO_BETA * margins).mean()), 4),
        "chosen_loss": round(float(-own[:, 0].sum() / num_tokens), 4),
    }


@cache
@torch.no_grad()
def _log_probabilities(folder: Path, task: Path) -> tuple[Tensor, int]:
    """For each test pair, the log-probabilities of its chosen and its rejected answer; and the tokens of all chosen ones."""
    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    answers = []
    for pair in read_pairs(task, "test"):
        chat = [{"role": "user", "content": pair["prompt"]}]
        rendered = tokenizer.apply_chat_template(chat, tokenize=False, add_generation_prompt=True)
        prompt, *both = tokenizer([rendered, pair["chosen"], pair["rejected"]], add_special_tokens=False)["input_ids"]
        answers += [Encoded(prompt, [*ids, tokenizer.eos_token_id]) for ids in both]
    sums = torch.zeros(len(answers))
    for numbers in torch.tensor([answer.size() for answer in answers]).argsort().split(_BATCH_SIZE):  # type: ignore[no-untyped-call]
        batch = [answers[number] for number in numbers]
        losses = F.cross_entropy(*answer_logits(model, batch), reduction="none")
        sums[numbers] = -torch.stack([part.sum() for part in torch.split(losses, [len(one.answer) for one in batch])])
    return sums.view(-1, 2), sum(len(chosen.answer) for chosen in answers[::2])
