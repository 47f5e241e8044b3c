"""Does a newcomer who sets no option get a good model? Runs `llm-node train --model M --data D --lora 16`.

    python -m tests.benchmarks.outcomes [--json] [--rows name format name_trl format_trl format_swarm]

transformers loads the exported model and answers questions that were not trained (outcome_runs/tasks.py), always with the
likeliest token. The environment gives the command a temporary home, and keeps it on the loopback interface.
The rows with `_trl` use trl's `SFTTrainer` instead. In those with `_swarm`, two more peers join by the printed link.

The last line is one JSON object. Each row has

    before, after                    the share of right answers; the aim is 0.8 after
    general_before, general_after    the same for questions of general knowledge
    steps                            that were taken one after another
    trained_share                    of the examples; the others are held out
    seconds                          of the whole command, without downloading the model
"""

import contextlib
import functools
import os
import re
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import torch

from model.formats.hub_download import download
from model.hardware.devices import cpu_description
from tests.benchmarks.harness import arguments_for, finish
from tests.benchmarks.outcome_runs.tasks import GENERAL, TASKS, Questions
from tests.net.process import ROOT, command_line

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
MAX_ANSWER_TOKENS = 40


def right_shares(folder: Path, *groups: Questions) -> list[float]:
    """The share of each group of questions that the model in `folder` answers correctly."""
    from transformers import AutoModelForCausalLM, AutoTokenizer

    model = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.float32)
    tokenizer = AutoTokenizer.from_pretrained(folder, padding_side="left")
    shares = []
    for questions in groups:
        conversations = [[{"role": "user", "content": question}] for question in questions]
        inputs = tokenizer.apply_chat_template(
            conversations, add_generation_prompt=True, padding=True, return_tensors="pt"
        )
        tokens = model.generate(**inputs, max_new_tokens=MAX_ANSWER_TOKENS, do_sample=False)
        answers = tokenizer.batch_decode(tokens[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True)
        wrong = [
            (question, text) for question, text in zip(questions, answers, strict=True) if not questions[question](text)
        ]
        for question, text in wrong[:3]:
            print(f"  wrong: {question!r} → {text!r}")
        shares.append(1 - len(wrong) / len(questions))
    return shares


@functools.cache
def shares_before(task: str) -> list[float]:
    return right_shares(download(MODEL), TASKS[task]().questions, GENERAL)


def train(data: Path, *, num_friends: int) -> dict[str, float]:
    """Run the command in the folder of `data`, and read the figures from what it prints."""
    with contextlib.ExitStack() as stack:

        def start(home: str, *arguments: str, output: int | None) -> subprocess.Popen[str]:
            variables = {"LLM_NODE_HOME": home, "LLM_NODE_LISTEN": "/ip4/127.0.0.1/tcp/0", "PYTHONPATH": str(ROOT)}
            process = subprocess.Popen(
                command_line(*arguments), cwd=data.parent, env=os.environ | variables, stdout=output, text=True
            )
            stack.enter_context(process)
            stack.callback(process.terminate)
            return process

        command = start("home", "train", "--model", MODEL, "--data", data.name, "--lora", "16", output=subprocess.PIPE)
        shown = ""
        for line in command.stdout or ():
            print(f"  | {line}", end="", flush=True)
            shown += line
            if link := re.search(r"join --peer (\S+)", line):
                for number in range(num_friends):
                    start(f"friend-{number}", "join", "--peer", link[1], output=subprocess.DEVNULL)
        if command.wait():
            raise SystemExit("llm-node train has failed")
    if num_friends and "all peers hold the same model" not in shown:
        raise SystemExit("the other peers have not trained until the end")
    num_trained = int(re.findall(r"Examples: (\d+) trained", shown)[0])
    return {
        "steps": int(re.findall(r"after (\d+) steps", shown)[0]),
        "trained_share": num_trained / len(data.read_text().splitlines()),
    }


def train_rival(data: Path, exported: Path) -> dict[str, float]:
    command = [
        sys.executable,
        "-m",
        "tests.benchmarks.outcome_runs.rival",
        str(download(MODEL)),
        str(data),
        str(exported),
    ]
    shown = subprocess.check_output(command, cwd=ROOT, env=os.environ | {"HF_HUB_DISABLE_TELEMETRY": "1"}, text=True)
    return {"steps": int(shown.split()[-1]), "trained_share": 1.0}


def measure(row: str, folder: Path) -> dict[str, float]:
    name, _, variant = row.partition("_")
    task = TASKS[name]()
    assert not any(f'"{question}"' in task.data for question in task.questions | GENERAL)
    data = folder / f"{name}.jsonl"
    data.write_text(task.data)
    exported = folder / f"{name}-model"
    before, general_before = shares_before(name)
    started_s = time.monotonic()
    result = train_rival(data, exported) if variant == "trl" else train(data, num_friends=2 * (variant == "swarm"))
    result["seconds"] = round(time.monotonic() - started_s)
    after, general_after = right_shares(exported, task.questions, GENERAL)
    result |= {"before": before, "after": after, "general_before": general_before, "general_after": general_after}
    return {field: round(value, 3) for field, value in result.items()}


def main() -> None:
    """Run and print."""
    parser = arguments_for(__doc__)
    choices = [task + variant for variant in ("", "_trl", "_swarm") for task in TASKS]
    parser.add_argument("--rows", nargs="+", choices=choices, default=[*TASKS])
    arguments = parser.parse_args()
    rows = {}
    for row in arguments.rows:
        with tempfile.TemporaryDirectory(prefix="outcomes-") as folder:
            rows[row] = measure(row, Path(folder))
        print(f"{row}: {rows[row]}", flush=True)
    finish({**rows, "cpu": cpu_description()}, arguments)


if __name__ == "__main__":
    main()
