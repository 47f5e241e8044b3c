"""The scripts of docs/examples, as real processes."""

import math
import runpy
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.llm_node.api.real_run import EXAMPLES, RealRun, output_of, read_until, real_run
from tests.llm_node.api.tiny_model import save_tiny_model

pytestmark = pytest.mark.net

TEXT = "the swarm trains one model on many machines. " * 400


@pytest.fixture
def run(tmp_path: Path) -> Iterator[RealRun]:
    with real_run(tmp_path) as run:
        yield run


def final_loss(output: str) -> float:
    return float(output.rpartition("held-out loss: ")[2].split()[0])


@pytest.mark.slow
def test_two_peers_of_the_convnet_end_with_the_weights_that_the_organiser_exports(run: RealRun) -> None:
    convnet = EXAMPLES / "convnet.py"
    host = run.example(convnet, "--home=bootstrap", "--save=a.pt", settings={"sync.planned_round_s": 2})
    scripts = [host, run.example(convnet, read_until(host, "llmnode1"), "--home=second", "--save=b.pt")]
    for _ in range(2):
        read_until(host, "veraged")
    assert "The run ends in" in run.command("finish")
    for script in scripts:
        assert final_loss(output_of(script)) < 0.5 * math.log(10)

    run.command("export", run.folder / "exported")
    exported = load_file(run.folder / "exported" / "model.safetensors")
    runpy.run_path(str(convnet))["new_model"]().load_state_dict(exported)
    assert all(tensor.min() > 0 for name, tensor in exported.items() if name.endswith("running_var"))
    for peer in "ab":
        saved = torch.load(run.folder / f"{peer}.pt")
        torch.testing.assert_close({name: saved[name] for name in exported}, exported, rtol=0, atol=0)


@pytest.mark.slow
def test_a_script_with_its_own_model_py_trains_for_a_number_of_samples(run: RealRun) -> None:
    train = EXAMPLES / "nanogpt" / "train.py"
    (run.folder / "input.txt").write_text(TEXT)
    host = run.example(train, "--home=bootstrap", samples=20_000, settings={"sync.planned_round_s": 1})
    assert final_loss(output_of(host)) < 0.7 * math.log(256)

    run.command("export", run.folder / "exported")
    names = load_file(run.folder / "exported" / "model.safetensors").keys()
    assert "tokens.weight" in names
    assert not names & {"head.weight", "blocks.0.mask"}


@pytest.mark.very_slow
@pytest.mark.expects_warning("multiple Py_tp_repr")  # from Hugging Face's package `kernels`, which transformers imports
def test_the_trainer_of_transformers_shares_only_its_adapters_and_stops_with_the_run(run: RealRun) -> None:
    trainer = EXAMPLES / "peft_trainer.py"
    (run.folder / "input.txt").write_text(TEXT)
    save_tiny_model(run.folder / "tiny", TEXT.split())
    settings = {"sync.planned_round_s": 1, "sync.total_s": 4}
    output_of(run.example(trainer, "--model=tiny", "--home=bootstrap", days=None, settings=settings))

    run.command("export", run.folder / "exported")
    exported = load_file(run.folder / "exported" / "model.safetensors")
    saved = load_file(run.folder / "adapter" / "adapter_model.safetensors")
    torch.testing.assert_close({name.replace(".default", ""): tensor for name, tensor in exported.items()}, saved)
    assert all(tensor.any() for tensor in saved.values())  # half of them start as zeros
