"""`llm-node train` with real processes."""

import json
import re
import signal
from pathlib import Path
from urllib.request import urlopen

import psutil
import pytest

from tests.bootstrap.creation.prepared import pairs, write_records
from tests.net.process import Fork
from tests.net.swarm import LISTEN, RealSwarm
from tests.node.runs import FOR_CHATS, TINY, write_corpus

pytestmark = [pytest.mark.net, pytest.mark.slow]


def read_until(process: Fork, pattern: str) -> str:
    """The first match in the further output."""
    for line in process.stdout:
        if found := re.findall(pattern, line):
            return str(found[0])
    raise AssertionError(f"the command has ended without printing {pattern!r}")


def test_a_run_is_interrupted_continued_with_a_friend_and_exported(swarm: RealSwarm, tmp_path: Path) -> None:
    data = write_records(tmp_path / "chats.jsonl", pairs(60))
    home = f"--home={tmp_path / 'home'}"
    settings = [
        f"--set={name}={json.dumps(value)}" for name, value in (TINY | FOR_CHATS | {"sync.total_s": 30_000}).items()
    ]
    arguments = ["train", "--model=1m", f"--data={data}", f"--output={tmp_path / 'model'}", home, *settings]
    arguments += [LISTEN, "--http=127.0.0.1:0", "--threads=1", "--no-compile"]
    with swarm.running(*arguments) as first:
        assert int(read_until(first, r"Examples: (\d+) trained")) >= 54
        page = read_until(first, r"Status page: (\S+)")
        first_loss = float(read_until(first, r"% done · .* left · loss \S+ training, (\S+) held-out"))
        with urlopen(f"{page}api/v1/status") as answer:
            assert json.load(answer)["run"]["name"] == "chats"
        read_until(first, r"· round [1-9]\d* · alone")
        children = psutil.Process(first.pid).children()
        first.send_signal(signal.SIGINT)
        read_until(first, "The same command continues")
        assert first.wait() == 130
        assert not any(child.is_running() for child in children)
    stopped = swarm.command("export", str(tmp_path / "stopped"), home)
    assert (stopped.returncode, stopped.stderr) == (0, "")

    with swarm.running(*arguments, "--verbose") as second:
        read_until(second, "Continuing the run chats")
        link = read_until(second, r"join --peer (\S+)")
        read_until(second, "Traffic: almost none")
        assert int(read_until(second, r"Training from round (\d+)")) > 0
        friend = swarm.join("friend", f"--peer={link}")
        friend.wait_for_averaging()
        read_until(second, "Traffic: up to .* in the whole run")
        assert swarm.command("amend", "--lr=0.005", home).returncode == 0
        read_until(second, "The peak learning rate is 0.005")
        assert swarm.command("finish", "--in=3s", home).returncode == 0
        shown = second.stdout.read()
        assert second.wait() == 0
    assert friend.wait_for("summary")["agreed"]
    assert all(friend.wait_for("summary")["time_s"].values())
    assert re.search(r"Time: .*gradients \d+ %", shown)
    before, after = map(float, re.findall(r"Held-out loss: (\S+) before, (\S+) after", shown)[0])
    assert after < before == pytest.approx(first_loss, abs=0.02)
    assert len(re.findall(r"prompt  What is answer \d+\?\n  after", shown)) == 3
    assert re.search(r"\nfriend trained \S+ tokens \(\d+ % of the run\), which saved ", shown)
    assert (tmp_path / "model" / "model.safetensors").exists()

    third = swarm.command(*arguments)
    assert (third.returncode, third.stderr) == (0, "")
    assert "· round" not in third.stdout
    assert f"{after:.3f} after" in third.stdout


def test_local_data_is_trained_and_measured_but_not_published(swarm: RealSwarm, tmp_path: Path) -> None:
    data = write_records(tmp_path / "diary.jsonl", pairs(60))
    home = tmp_path / "home"
    shape = {name: value for name, value in TINY.items() if name.startswith("model.")}
    arguments = ["train", "--model=1m", "--data=local", f"--own-data={data}", "--epochs=2", f"--home={home}"]
    arguments += [f"--heldout={write_corpus(tmp_path / 'public')}", f"--output={tmp_path / 'model'}"]
    arguments += [f"--set={name}={json.dumps(value)}" for name, value in shape.items()]
    done = swarm.command(*arguments, LISTEN, "--min-peers=1", "--http=127.0.0.1:0", "--threads=1", "--no-compile")
    assert (done.returncode, done.stderr) == (0, "")
    ((before, after, steps),) = re.findall(r"Local held-out loss: (\S+) before, (\S+) after (\d+) steps", done.stdout)
    assert float(after) < float(before) - 1.0
    assert int(steps) >= 40
    assert done.stdout.count("prompt  What is answer") == 1
    assert not re.search("Training from|Starting the|admits only|Staying up|[Aa]mended|100 % done", done.stdout)
    published = (tmp_path / "model" / "README.md").read_text() + next(home.glob("runs/*/manifest.bin")).read_text(
        errors="replace"
    )
    assert not any(private in published for private in ("diary", "What is answer", after))
