"""Writes the archive of a stored format, with the real commands of a source tree. This takes a few minutes.

    python -m tests.stored.writing            the format of this clone
    python -m tests.stored.writing FOLDER     that of another commit, unpacked with `git archive`

The archive has the homes `organiser` and `volunteer`, the user's files, and what that version has exported and measured.
The keys in it are used nowhere else. The archive of a released format is never written again.
"""

import contextlib
import json
import os
import re
import runpy
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from tests import ROOT
from tests.stored import ARCHIVES

NETWORK = ["--listen=/ip4/127.0.0.1/tcp/0", "--no-port-mapping", "--no-public-relays"]
HOSTING = [*NETWORK, "--http=127.0.0.1:0", "--home=organiser", "--device=cpu"]
TRAINING = ["--threads=1", "--no-compile"]
_SHAPE = {"vocab_size": 280, "hidden_size": 16, "intermediate_size": 32, "num_layers": 2, "num_heads": 2}
_STEPS = ["--set=inner.sequence_tokens=32", "--set=sync.planned_round_s=2", "--set=sync.min_round_s=0"]
_NEW_MODEL = [
    "--model=1m",
    *(f"--set=model.{name}={value}" for name, value in _SHAPE.items()),
    *("--set=model.num_kv_heads=1", "--set=model.max_sequence_tokens=64", "--heldout-tokens=512"),
    *_STEPS,
]
_LOCAL = ["--data=local", "--heldout=text.txt", "--min-peers=1"]
_TRAINING_S = 3.0
_LONG = "--tokens=100M"
TRAIN_OPTIONS = {
    "finished": [*_NEW_MODEL, "--data=text.txt", "--tokens=3000"],
    "interrupted": [*_NEW_MODEL, "--data=text.txt", _LONG],
    "wrapped": ["--model=base", "--lora=2", "--base-bits=4", "--data=text.txt", "--heldout-tokens=512", _LONG, *_STEPS],
    "local": [*_NEW_MODEL, *_LOCAL, "--own-data=own.txt", "--days=1000"],
    "stages": [*_NEW_MODEL, "--data=text.txt", "--stages=2", _LONG],
}
_CHAT = ["--model=chat", "--lora=2", "--data=pairs.jsonl", _LONG, *_STEPS[1:]]
OBJECTIVE_OPTIONS = {"pairs": [*_CHAT, "--dpo"], "skills": [*_CHAT, "--keep-skills"]}
"""The runs that archives have from format 28 on."""
_TEMPLATE = (
    "{% for message in messages %}{{ message.role[0] + ':' + message.content + '<end>' }}{% endfor %}"
    "{% if add_generation_prompt %}a:{% endif %}"
)
VOLUNTEER = ["join", *NETWORK, *TRAINING, "--home=volunteer", "--name=anna", "--data=own.txt", "--noise=1"]
SCRIPT = f"""
import time, torch, llm_node
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.Linear(3, 4))
host = llm_node.Host("script", settings={{"sync.planned_round_s": 1}}, options={[*NETWORK, "--http=127.0.0.1:0"]})
with llm_node.Swarm(host, model, home="organiser", name="host", options={NETWORK}) as swarm:
    print("joined with", model[1].bias.tolist())
    for _ in range(20):
        model[1].bias.data += 0.01
        time.sleep(0.1)
        swarm.step(2)
"""


def trained_runs(number: int) -> list[str]:
    """The runs of `train` in the archive of this format."""
    return [*TRAIN_OPTIONS, *(OBJECTIVE_OPTIONS if number >= 28 else ())]


def train_arguments(name: str) -> list[str]:
    return ["train", f"--name={name}", *(TRAIN_OPTIONS | OBJECTIVE_OPTIONS)[name], *TRAINING, *HOSTING]


class Writer:
    """Runs the commands of the tree `source` in `folder`."""

    def __init__(self, source: Path, folder: Path) -> None:
        self._source = source
        self._folder = folder

    @contextlib.contextmanager
    def python(self, *arguments: str) -> Iterator[subprocess.Popen[str]]:
        """After the block, the process must end without an error."""
        variables = os.environ | {"PYTHONPATH": str(self._source), "PYTHONUNBUFFERED": "1", "OMP_NUM_THREADS": "1"}
        with subprocess.Popen(
            [sys.executable, "-P", *arguments], cwd=self._folder, env=variables, stdout=subprocess.PIPE, text=True
        ) as process:
            try:
                yield process
                sys.stdout.write(process.communicate(timeout=240)[0])
            finally:
                process.kill()
        assert process.returncode in (0, 130), arguments

    def command(self, *arguments: str) -> contextlib.AbstractContextManager[subprocess.Popen[str]]:
        return self.python(str(self._source / "llm_node" / "__main__.py"), *arguments)

    def run(self, *arguments: str) -> None:
        with self.command(*arguments):
            pass

    def write_homes(self) -> None:
        self.run("limits", "--duty=30", "--home=organiser")
        self.run(*train_arguments("finished"))
        for name in trained_runs(format_of(self._source))[1:]:
            self._train_until_approved(*train_arguments(name))
        with self.python("script.py"):
            pass
        self.run("init", "run.toml", "--name=hospitals", *_NEW_MODEL, *_LOCAL, "--home=organiser")
        self._serve_volunteer()
        self.run("invite", "--for=mallory", "--home=organiser")
        self.run("revoke", "mallory", "--home=organiser")

    def _serve_volunteer(self) -> None:
        with self.command("bootstrap", "run.toml", *HOSTING) as bootstrap:
            link = read_until(bootstrap, r"llmnode1\w+")
            self._train_until_approved(*VOLUNTEER, f"--peer={link}")
            bootstrap.send_signal(signal.SIGINT)

    def _train_until_approved(self, *arguments: str) -> None:
        """Press Ctrl-C a little after the run's first approval."""
        pattern = "organiser/runs/*/approved.json"
        earlier = set(self._folder.glob(pattern))
        with self.command(*arguments) as peer:
            while set(self._folder.glob(pattern)) == earlier:
                assert peer.poll() is None, arguments
                time.sleep(0.5)
            time.sleep(_TRAINING_S)
            peer.send_signal(signal.SIGINT)

    def write_expected(self) -> None:
        """It observes a copy, so that the homes stay as their commands have left them."""
        with tempfile.TemporaryDirectory() as scratch:
            copy = shutil.copytree(self._folder, Path(scratch, "copy"))
            with self.python(str(Path(__file__).with_name("observing.py")), str(copy)):
                pass
            shutil.copytree(copy / "expected", self._folder / "expected", ignore=shutil.ignore_patterns("*.md", "tok*"))


def read_until(process: subprocess.Popen[str], pattern: str) -> str:
    for line in process.stdout or ():
        sys.stdout.write(line)
        if found := re.search(pattern, line):
            return found[0]
    raise AssertionError(f"the command has ended without printing {pattern!r}")


def write_user_files(folder: Path) -> None:
    import tokenizers
    import torch
    import transformers

    lines = [f"Line {number} says that {number * number} is a square.\n" for number in range(1500)]
    (folder / "text.txt").write_text("".join(lines))
    (folder / "own.txt").write_text(
        "".join(f"Patient {number} has paid {7 * number} euros.\n" for number in range(600))
    )
    (folder / "script.py").write_text(SCRIPT)
    tokenizer = tokenizers.ByteLevelBPETokenizer()
    tokenizer.train_from_iterator(lines, vocab_size=280, special_tokens=["<end>"], show_progress=False)
    fast = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer._tokenizer, eos_token="<end>")
    fast.save_pretrained(folder / "base")
    settings = {"bos_token_id": 0, "eos_token_id": 0, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.GraniteConfig(
        vocab_size=280, hidden_size=32, intermediate_size=64, max_position_embeddings=64, logits_scaling=0.5, **settings
    )
    torch.manual_seed(0)
    transformers.GraniteForCausalLM(config).bfloat16().save_pretrained(folder / "base")

    fast.chat_template = _TEMPLATE
    fast.save_pretrained(folder / "chat")
    shape = {"vocab_size": 280, "hidden_size": 16, "intermediate_size": 32, "max_position_embeddings": 512}
    transformers.LlamaForCausalLM(transformers.LlamaConfig(**shape, **settings)).save_pretrained(folder / "chat")
    pairs = ({"prompt": f"Line {n}?", "chosen": f"{n * n} is a square.", "rejected": "No."} for n in range(300))
    (folder / "pairs.jsonl").write_text("".join(json.dumps(pair) + "\n" for pair in pairs))


def format_of(source: Path) -> int:
    numbers = runpy.run_path(str(source / "protocol" / "version.py"))
    return int(numbers.get("STORED_FORMAT") or numbers["FORMAT"])


def write_archive(source: Path, folder: Path) -> Path:
    path = ARCHIVES / f"{format_of(source)}.tar.xz"
    with tarfile.open(path, "w:xz") as archive:
        for entry in sorted(folder.iterdir()):
            if not entry.name.endswith("-model"):  # `expected` has these weights
                archive.add(
                    entry, entry.name, filter=lambda info: info.replace(uid=0, gid=0, uname="", gname="", deep=False)
                )
    return path


def main(source: Path) -> None:
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        write_user_files(folder)
        writer = Writer(source, folder)
        writer.write_homes()
        writer.write_expected()
        sys.stdout.write(f"Wrote {write_archive(source, folder)}\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]).absolute() if sys.argv[1:] else ROOT)
