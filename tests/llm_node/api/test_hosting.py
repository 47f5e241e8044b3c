"""Real scripts, of which the first hosts the run, and whose loops end before the run."""

import json
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
import torch
from safetensors.torch import load_file, save_file

from bootstrap.saved_run import has_ended as has_run_ended
from node.storage.home import Home, load_run
from tests.llm_node.api.real_run import RealRun, output_of, read_until, real_run
from tests.net.process import has_ended
from tests.net.swarm import status_until
from tests.waiting import eventually_blocking

pytestmark = pytest.mark.net

SCRIPT = """
import json, os, sys, time, torch, llm_node
home, link = sys.argv[1], sys.argv[2:]
torch.manual_seed(1337)
model = torch.nn.Sequential(torch.nn.Linear(4, 4).requires_grad_(False), torch.nn.Linear(4, 8, bias=False))
if home == "other-base":
    model[0].bias += 1
options = ["--http=127.0.0.1:0", "--listen=" + os.environ["LLM_NODE_LISTEN"]]
host = llm_node.Host(settings={"sync.planned_round_s": 1}, options=options)
with llm_node.Swarm(link[0] if link else host, model, home=home) as swarm:
    assert not {"node", "model", "kernels", "protocol"} & sys.modules.keys()
    print("joined with", json.dumps(model[1].weight.tolist()), flush=True)
    while True:
        model(torch.randn(2, 4))
        model[1].weight.data += 1e-4 * len(home) * torch.randn(8, 4)
        time.sleep(0.02)
        swarm.step(2)
        if os.path.exists(f"{home}.stop"):
            break
        if os.path.exists(f"{home}.fail"):
            print("failed with", json.dumps(model[1].weight.tolist()), flush=True)
            raise KeyError
print("ended with", json.dumps(model[1].weight.tolist()))
"""


@pytest.fixture
def run(tmp_path: Path) -> Iterator[RealRun]:
    with real_run(tmp_path) as run:
        yield run


def weights_in(line: str) -> list[list[float]]:
    return list(json.loads(line.partition(" with ")[2]))


def exported(run: RealRun, name: str) -> list[list[float]]:
    run.command("export", run.folder / name)
    return list(load_file(run.folder / name / "model.safetensors")["1.weight"].tolist())


@pytest.mark.slow
@pytest.mark.expects_warning("same_batches", "waiting_for_trainers")
def test_scripts_with_the_same_seed_are_warned_and_end_with_one_model_which_finish_makes_final(run: RealRun) -> None:
    host = run.script("-c", SCRIPT, "bootstrap")
    link = read_until(host, "llmnode1")
    second = run.script("-c", SCRIPT, "second", link)
    assert "frozen tensor 0.bias differs" in read_until(run.script("-c", SCRIPT, "other-base", link), "SwarmError:")
    for script in (host, second):
        read_until(script, "trains on the same batches")

    (run.folder / "bootstrap.stop").touch()
    read_until(host, "waits for the other peers")
    (run.folder / "second.stop").touch()
    weights = [weights_in(read_until(script, "ended with")) for script in (host, second)]
    for script in (host, second):
        output_of(script)
    assert "the run has ended" in run.command("finish")
    assert weights[0] == weights[1] == exported(run, "final")


@pytest.mark.very_slow
@pytest.mark.expects_warning("checkpoint_failed: the script has ended")
def test_a_host_keeps_its_last_weights_continues_with_them_and_leaves_no_process_if_killed(run: RealRun) -> None:
    (run.folder / "bootstrap.stop").touch()  # so it takes one step
    weights = weights_in(read_until(first := run.script("-c", SCRIPT, "bootstrap"), "ended with"))
    output_of(first)
    assert exported(run, "first") == weights

    (run.folder / "bootstrap.stop").unlink()
    host = run.script("-c", SCRIPT, "bootstrap")
    assert weights_in(read_until(host, "joined with")) == weights
    assert "own-peer" in run.command("invite", "--list")
    processes = psutil.Process(host.pid).children(recursive=True)
    host.kill()
    eventually_blocking(lambda: all(map(has_ended, processes)))


WHOLE_RUN = """
import os, sys, time, torch, llm_node
model = torch.nn.Linear(8, 8)
torch.nn.init.zeros_(model.weight), torch.nn.init.zeros_(model.bias)
options = ["--http=127.0.0.1:0", "--listen=" + os.environ["LLM_NODE_LISTEN"]]
host = llm_node.Host(samples=100, settings={"sync.planned_round_s": 1}, options=options)
with llm_node.Swarm(host, model, home="bootstrap") as swarm:
    while True:
        model.bias.data.lerp_(torch.tensor(float(sys.argv[1])), 0.5)
        time.sleep(0.05)
        swarm.step(1)
print("ended with", round(model.bias.mean().item()))
"""


@pytest.mark.very_slow
def test_a_script_trains_again_after_its_run_has_ended_or_was_removed(run: RealRun) -> None:
    for target in (1, 5, 9):
        if target == 9:
            for folder in Home.at(run.home).runs():
                run.command("runs", f"--remove={folder.name}", "--force")
        output = output_of(run.script("-c", WHOLE_RUN, target))
        assert f"ended with {target}" in output
        assert ("has ended, so a new run begins" in output) == (target == 5)
        assert len(Home.at(run.home).runs()) == 1 + (target == 5)


@pytest.mark.very_slow
def test_a_finished_run_ends_with_the_weights_of_a_script_that_fails_before_the_last_round(run: RealRun) -> None:
    save_file({"1.weight": torch.ones(8, 4)}, run.folder / "weights")
    run.command("init", run.folder / "run.toml", f"--weights={run.folder / 'weights'}", "--no-loss")
    script = run.script("-c", SCRIPT, "peer", run.publish(planned_round_s=1.0, snapshot_interval_s=4.0))
    read_until(script, "joined with")
    status_until(run.bootstrap, lambda status: status["swarm"]["training"])
    assert "The run ends in" in run.command("finish", "--in=1h")

    (run.folder / "peer.fail").touch()
    weights = weights_in(read_until(script, "failed with"))
    home = Home.at(run.home)
    eventually_blocking(lambda: has_run_ended(home, load_run(home, None)[0]))
    assert exported(run, "final") == weights
