"""Each row of tests/families/table.py goes from `train` to the programs of its users.

Two real peers train adapters on a tiny random model. The data has short answers, and in some cases reasoning before
them. Then each program gets the held-out questions with its default prompt. The commands for GGUF are those that
`train` and `export` advise.
"""

import contextlib
import re
import shlex
from collections.abc import Callable, Iterator
from pathlib import Path

from tests.delivery.checks import MIN_ACCURACY
from tests.delivery.commands import NETWORK, Commands
from tests.delivery.judges import Answerer, OllamaJudge, TransformersJudge, accuracy, judge_of
from tests.delivery.tasks import Task, reasoned_item_task, write_conversations
from tests.families.publishing import publish_chat_model, to_mxfp4
from tests.families.table import FAMILIES
from tests.model.formats.ollama import has_current_ollama, ollama_server
from tests.net.process import has_averaged, main_with_pauses

REAL_MODELS = {"real_granite": "ibm-granite/granite-3.1-1b-a400m-instruct"}
"""They take too long for a nightly run, so they run only before a release."""
FAMILY_CASES = [name + extra for name, row in FAMILIES.items() for extra in ("", "+reasoning")[: 1 + row.can_reason]]
FAMILY_CASES += ["qwen3_moe+4bit", "gpt_oss+mxfp4"]
MAX_ACCURACY_GAP = 0.1
_TINY_OPTIONS = "--set=inner.lr=0.005", "--set=sync.planned_round_s=2", "--set=sync.snapshot_interval_s=6"
"""A random base needs a higher learning rate and more steps than a pretrained one, and it would be trained within one round."""
_UNKNOWN_FAMILY = re.compile("(unknown|unsupported) model architecture")


def check_family(case: str, *, folder: Path) -> None:
    """Train and judge one of FAMILY_CASES or REAL_MODELS in the empty `folder`. Raises AssertionError."""
    name, _, variant = case.partition("+")
    with Commands(folder, patience_s=3600.0 if name in REAL_MODELS else 600.0) as commands:
        task = _train(commands, name, variant=variant)
        _judge(commands, task, has_gguf=name in REAL_MODELS or FAMILIES[name].has_gguf)


def _train(commands: Commands, name: str, *, variant: str) -> Task:
    is_real = name in REAL_MODELS
    task, heldout = reasoned_item_task(has_reasoning=variant == "reasoning", num_examples=60 if is_real else 400)
    write_conversations(commands.folder / "train.jsonl", task.conversations)
    write_conversations(commands.folder / "test.jsonl", heldout)
    if not is_real:
        texts = (text for messages in task.conversations for message in messages for text in message.values())
        publish_chat_model(commands.folder / "base", FAMILIES[name], texts=texts)
    if variant == "mxfp4":
        to_mxfp4(commands.folder / "base")
    options = ["--data=train.jsonl", "--heldout=test.jsonl", "--lora=16", "--min-peers=2", "--output=merged"]
    options += [f"--model={REAL_MODELS[name]}"] if is_real else ["--model=base", *_TINY_OPTIONS]
    # After 6 epochs with reasoning, the tiny Gemma 4 is still learning.
    options += [f"--epochs={1 if is_real else 10 if variant == 'reasoning' else 6}"]
    options += ["--base-bits=4"] * (variant == "4bit")
    commands.start(
        "first",
        ["train", *options, "--home=organiser", "--threads=1", "--http=127.0.0.1:0", *NETWORK],
        main_with_pauses,
    )
    commands.start("friend", commands.join_arguments("friend", host="first"), main_with_pauses)
    for peer in ("first", "friend"):
        commands.finish(peer)
    assert commands.events_in("friend", "step"), "the friend has not trained"
    assert any(map(has_averaged, commands.events_in("friend", "exchange"))), "the peers have not averaged"
    return task


def _judge(commands: Commands, task: Task, *, has_gguf: bool) -> None:
    output = commands.log("first")
    printed = re.search(r"Exact match \(held-out\): (\d+) %", output)
    assert printed, "train has printed no exact match"
    printed_accuracy = int(printed[1]) / 100
    advice = re.search(r"For Ollama and llama\.cpp: `?llm-node ([^`\n]+)", output)
    assert bool(advice) == has_gguf, "train's advice about GGUF is wrong"
    commands.start("adapter", ["export", "adapter", "--adapter", "--home=organiser"])
    commands.finish("adapter")
    judges: dict[str, Callable[[], contextlib.AbstractContextManager[Answerer]]] = {
        "transformers": lambda: _in_published_class(commands.folder / "merged"),
        "peft": lambda: _in_published_class(commands.folder / "adapter"),
    }
    if advice:
        commands.start("gguf", shlex.split(advice[1]))
        commands.finish("gguf")
        judges["llama.cpp"] = lambda: judge_of(commands.folder / "merged-gguf")
        if has_current_ollama():
            judges["ollama"] = lambda: _in_ollama(commands)
    for name, start_judge in judges.items():
        try:
            with start_judge() as judge:
                found = round(accuracy(judge, task.questions), 3)
        except AssertionError as error:
            if not _UNKNOWN_FAMILY.search(str(error)):
                raise
            continue
        problem = f"{name} has an accuracy of {found}, and train has printed {printed_accuracy}"
        assert found >= MIN_ACCURACY, problem
        assert abs(found - printed_accuracy) <= MAX_ACCURACY_GAP + 1e-9, problem


@contextlib.contextmanager
def _in_published_class(folder: Path) -> Iterator[Answerer]:
    judge = TransformersJudge(folder)
    assert judge.has_published_class, f"{folder.name} is loaded into another class than config.json names"
    yield judge


@contextlib.contextmanager
def _in_ollama(commands: Commands) -> Iterator[Answerer]:
    modelfile = re.search(r"ollama create \S+ -f (\S+)", commands.log("gguf"))
    assert modelfile, "export has printed no command for Ollama"
    (home := commands.folder / "ollama").mkdir()
    with ollama_server(home) as client:
        client.create(commands.folder / modelfile[1])
        yield OllamaJudge(client)
