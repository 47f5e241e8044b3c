"""Builds the tasks from public datasets: `python -m tests.benchmarks.finetune_runs.tasks FOLDER`, or `make build/tasks`.

Each task is a folder with train.jsonl and test.jsonl. The labels are those of the datasets' authors.

    bank6, bank, bank77   a request to a bank, and its intent among 6, 20 or all 77
                          Banking77 (Casanueva et al. 2020, PolyAI; CC BY 4.0)
    extract               a restaurant's description, and its attributes as JSON
                          the cleaned E2E data (Novikova et al. 2017; Dušek, Howcroft and Rieser 2019)
    slots                 a command for a voice assistant, and its intent and slots as JSON
                          the Snips benchmark (Coucke et al. 2018; CC0)
    polite                an instruction with a chosen and a rejected answer, of which the chosen one is more polite
                          "Build a Large Language Model (From Scratch)" (Raschka 2024; Apache 2.0); model-labelled by Llama 3.1
"""

import csv
import json
import random
import re
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

Example = tuple[str, str]
Splits = dict[str, list[Example]]
Reader = Callable[[str], str]

BANKING = "https://github.com/PolyAI-LDN/task-specific-datasets", "57ec275d8078af65b7731c2a98be812d844a6d6b"
RESTAURANTS = "https://github.com/tuetschek/e2e-cleaning", "164acdf986146d76f18893b3de9488725deda4c2"
COMMANDS = "https://github.com/sonos/nlu-benchmark", "b86ac7f1577868c42158d0dec77db50956046696"
BOOK = "https://github.com/rasbt/LLMs-from-scratch", "99af403b9f64dd0f820173402f5a56af41263536"
_MAX_PAIR_CHARS = 200
_INTENTS = "AddToPlaylist", "BookRestaurant", "GetWeather", "RateBook"


def read_examples(task: Path, split: str) -> list[Example]:
    """The prompts and answers of one split."""
    conversations = (json.loads(line)["messages"] for line in (task / f"{split}.jsonl").read_text().splitlines())
    return [(prompt["content"], answer["content"]) for prompt, answer in conversations]


def bank(read: Reader, *, num_intents: int, sizes: dict[str, int]) -> Splits:
    """`sizes` are the examples for each intent."""
    draw = random.Random(num_intents)
    intents = draw.sample(json.loads(read("banking_data/categories.json")), num_intents)
    splits: Splits = {}
    for split, size in sizes.items():
        rows = [*csv.DictReader(read(f"banking_data/{split}.csv").splitlines())]
        texts = {intent: [row["text"] for row in rows if row["category"] == intent] for intent in intents}
        splits[split] = [(text, intent) for intent in intents for text in draw.sample(texts[intent], size)]
    return splits


def extract(read: Reader) -> Splits:
    """Only descriptions that have all their original attributes are used."""

    def examples(file: str, size: int) -> list[Example]:
        rows = [row for row in csv.DictReader(read(f"cleaned-data/{file}").splitlines()) if row["fixed"] == "0"]
        return [
            (row["ref"], json.dumps(dict(re.findall(r"(\w[\w ]*)\[(.*?)\]", row["mr"])), ensure_ascii=False))
            for row in random.Random(0).sample(rows, size)
        ]

    return {"train": examples("devel-fixed.no-ol.csv", 300), "test": examples("test-fixed.csv", 120)}


def slots(read: Reader) -> Splits:
    def examples(pattern: str, size: int) -> list[Example]:
        found = []
        for intent in _INTENTS:
            commands = json.loads(read(f"2017-06-custom-intent-engines/{intent}/{pattern.format(intent)}"))[intent]
            for parts in (command["data"] for command in random.Random(0).sample(commands, size)):
                values = {part["entity"]: part["text"].strip() for part in parts if "entity" in part}
                answer = json.dumps({"intent": intent, **values}, ensure_ascii=False)
                found.append(("".join(part["text"] for part in parts), answer))
        return found

    return {"train": examples("train_{}_full.json", 50), "test": examples("validate_{}.json", 40)}


def polite(read: Reader) -> dict[str, list[dict[str, str]]]:
    """Short pairs with different prompts and two different answers."""
    rows = json.loads(read("ch07/04_preference-tuning-with-dpo/instruction-data-with-preference.json"))
    by_prompt = {f"{row['instruction']}\n\n{row['input']}".strip(): row for row in rows}
    pairs = [
        {"prompt": prompt, "chosen": row["chosen"].strip(), "rejected": row["rejected"].strip()}
        for prompt, row in by_prompt.items()
    ]
    pairs = [
        one for one in pairs if one["chosen"] != one["rejected"] and sum(map(len, one.values())) <= _MAX_PAIR_CHARS
    ]
    drawn = random.Random(0).sample(pairs, 180)
    return {"train": drawn[:80], "test": drawn[80:]}


def _fetch(repository: str, source: tuple[str, str]) -> Reader:
    """A function that reads the files of one commit."""
    subprocess.check_call(["git", "-C", repository, "fetch", "--quiet", "--depth=1", *source])
    return lambda path: subprocess.check_output(["git", "-C", repository, "show", f"{source[1]}:{path}"], text=True)


def _write(task: Path, splits: Mapping[str, Sequence[object]]) -> None:
    task.mkdir(parents=True)
    for split, records in splits.items():
        (task / f"{split}.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))


def main(folder: Path) -> None:
    with tempfile.TemporaryDirectory() as repository:
        subprocess.check_call(["git", "init", "--quiet", "--bare", repository])
        banking = _fetch(repository, BANKING)
        tasks = {
            "bank6": bank(banking, num_intents=6, sizes={"train": 20, "test": 20}),
            "bank": bank(banking, num_intents=20, sizes={"train": 12, "test": 12}),
            "bank77": bank(banking, num_intents=77, sizes={"train": 35, "test": 5}),
            "extract": extract(_fetch(repository, RESTAURANTS)),
            "slots": slots(_fetch(repository, COMMANDS)),
        }
        pairs = polite(_fetch(repository, BOOK))
    _write(folder / "polite", pairs)
    for name, splits in tasks.items():
        records = {}
        for split, examples in splits.items():
            random.Random(0).shuffle(examples)
            turns = ([{"role": "user", "content": q}, {"role": "assistant", "content": a}] for q, a in examples)
            records[split] = [{"messages": messages} for messages in turns]
        _write(folder / name, records)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
