"""Runs the demo: three peers on this machine train one small model, and each has the data of a different skill.

It is an ordinary run with `--data local`, and sets only the model, the held-out set, the length and `--min-peers`. The first
peer runs in this process. demo_skills.py makes the data, and demo_answers.py tests the model.
"""

import shlex
import shutil
import time
from pathlib import Path
from typing import Any

import torch

from bootstrap.creation.run_length import RunLength
from bootstrap.creation.run_request import RunRequest
from llm_node.cli.pasting import repeat_option
from llm_node.cli.whole_run.child_nodes import ChildNode, ending_all_children
from llm_node.cli.whole_run.demo_answers import answer_lines, score_skills
from llm_node.cli.whole_run.demo_skills import Skill, make_skills, write_conversations
from llm_node.cli.whole_run.train import Hosting, LocalRun
from llm_node.results.evaluation import starting_model
from llm_node.results.export_check import export_and_check
from llm_node.results.export_options import ExportOptions
from node.limits.settings import change_limits
from node.peer.options import PeerOptions
from node.peer.summary import Summary
from node.storage.home import Home, blobs_of
from node.units import count, duration
from protocol.errors import UserError
from protocol.identity import Identity

MODEL = "1m"
TOKENS = 300_000
"""Enough for the three skills. A slow or busy machine takes longer for them, and learns as much."""
LISTEN = "/ip4/127.0.0.1/tcp/0"
MARKER = ".llm-node-demo"
"""This file marks the folder of a demo, which the next demo may delete."""


def run_demo(folder: Path, *, tokens: int | None, seed: int) -> dict[str, Any]:
    """Train and test the model, with all files below `folder`; returns the results for `--json`.

    Args:
        tokens: of all peers together; by default TOKENS.

    Raises:
        UserError: the folder cannot be used, or one of the commands failed; then the error includes its message.
    """
    started_s = time.monotonic()
    skills = make_skills()
    _write_data(folder, skills)
    home = Home.at(folder.absolute() / "organiser")
    repeat_option("--home", str(home.root))  # a printed `llm-node start` must not start another run of the user
    change_limits(home.limits, {"pause_on_battery": False})
    request = RunRequest(
        name="demo",
        organiser=Identity.load_or_create(home.identity).peer_id,
        model=MODEL,
        data=["local"],
        heldout=str(_data_file(folder, "heldout")),
        seed=seed,
        length=RunLength(tokens=tokens or TOKENS),
        overrides={"sync.min_peers": len(skills)},
    )
    run = LocalRun(home, request, hosting=Hosting(listen=[LISTEN], http="127.0.0.1:0"))
    with ending_all_children():
        summaries = _train(run, folder, skills)
    run.say("", "Testing the model")
    torch.set_num_threads(1)  # for so small a model, further threads mostly wait for each other
    trained = run.load_final(device="cpu")
    _, check = export_and_check(trained, folder / "exported", ExportOptions(), say=run.say)
    trained = check.exported if check else trained
    scores = score_skills(starting_model(trained, blobs_of(home.run(run.manifest.run_id))), trained, skills)
    result = {
        **_result(summaries),
        "right_answers": {score.name: score.num_correct_after for score in scores},
        "checkpoint": str(folder.absolute() / "exported"),
        "seconds": round(time.monotonic() - started_s, 1),
    }
    run.say(
        "",
        *answer_lines(scores),
        f"That took {count(result['tokens'])} tokens, {result['rounds']} rounds and {duration(result['seconds'])}.",
        f"Ask it: `llm-node chat 'Spell 512' --home {shlex.quote(str(folder / 'organiser'))}`",
        "To train on your own data, see docs/start/fine-tuning.md.",
    )
    return result


def _write_data(folder: Path, skills: list[Skill]) -> None:
    """Empty the folder, and write a file for each skill and one with all test questions."""
    try:
        if folder.exists() and not (folder / MARKER).exists() and any(folder.iterdir()):
            raise UserError(f"{folder} contains files that are not from a demo; name another folder with --dir")
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(mode=0o700, parents=True)  # fails if another user has made it
        (folder / MARKER).touch()
        write_conversations(_data_file(folder, "heldout"), [skill.test for skill in skills])
        for skill in skills:
            write_conversations(_data_file(folder, skill.name), [skill.train])
    except OSError as error:
        raise UserError(f"cannot write {folder}: {error.strerror}; name another folder with --dir") from None


def _data_file(folder: Path, name: str) -> Path:
    return folder.absolute() / f"{name}.jsonl"


def _train(run: LocalRun, folder: Path, skills: list[Skill]) -> list[Summary]:
    """Start a peer for each skill, and wait for the end of the run. The peers are named after their skills."""
    published = run.publish(device="cpu")
    own_name, *other_names = (skill.name for skill in skills)
    run.say(f"Starting a peer for each skill: {', '.join([own_name, *other_names])}")
    others = [_start_peer(folder, name, published.fields["link"]) for name in other_names]
    for other in others:
        other.on_failure(lambda _: run.start())  # it would be awaited forever; `wait_for` raises its error
    options = PeerOptions(name=own_name, local_data=_data_file(folder, own_name), threads=1, precision="auto")
    return [run.train(published, options), *(Summary(**other.wait_for("summary").fields) for other in others)]


def _start_peer(folder: Path, name: str, link: str) -> ChildNode:
    own = f"--name={name}", f"--data={_data_file(folder, name)}", f"--home={folder.absolute() / f'peer-{name}'}"
    common = "--device=cpu", "--threads=1", "--no-pause-on-battery", f"--listen={LISTEN}"
    return ChildNode(["join", *own, *common], link=link)


def _result(summaries: list[Summary]) -> dict[str, Any]:
    return {
        "heldout_loss_start": summaries[0].heldout_loss_start,
        "heldout_loss_end": summaries[0].heldout_loss_end,
        "agreed": all(peer.agreed for peer in summaries),
        "rounds": min(peer.rounds for peer in summaries),
        "exchanges_ok": sum(peer.exchanges_ok for peer in summaries) // 2,  # both partners count it
        "exchanges_failed": sum(peer.exchanges_failed for peer in summaries),
        "bytes_sent": sum(peer.sent_bytes for peer in summaries),
        "tokens": sum(peer.tokens for peer in summaries),
        "time_to_first_step_s": round(max(peer.time_to_first_step_s or 0.0 for peer in summaries), 2),
    }
