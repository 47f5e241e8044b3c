"""The scripts of docs/examples, as real processes."""

import math
import runpy
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch
from safetensors.torch import load_file

from tests.llm_node.api.real_run import EXAMPLES, RealRun, output_of, real_run
from tests.net.swarm import status_until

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
    output_of(run.example(convnet, "--create", "--home=bootstrap"))
    link = run.publish(round_s=2.0, total_rounds=0)
    scripts = [run.example(convnet, link, f"--home={name}", f"--save={name}.pt") for name in "ab"]
    status_until(run.bootstrap, lambda status: status["swarm"]["exchanges_ok"] >= 2 or any(s.poll() for s in scripts))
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
    output_of(run.example(train, "--create", "--home=bootstrap"))
    link = run.publish(round_s=1.0, total_tokens=20_000)
    assert final_loss(output_of(run.example(train, link, "--home=peer"))) < 0.7 * math.log(256)

    run.command("export", run.folder / "exported")
    names = load_file(run.folder / "exported" / "model.safetensors").keys()
    assert "tokens.weight" in names
    assert not names & {"head.weight", "blocks.0.mask"}


def save_tiny_model(folder: Path) -> None:
    from tokenizers import Tokenizer, models, pre_tokenizers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    words = sorted(set(TEXT.split()))
    tokenizer = Tokenizer(models.WordLevel({word: number for number, word in enumerate(words)}, unk_token=words[0]))
    tokenizer.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer).save_pretrained(folder)
    shape = {"hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    LlamaForCausalLM(LlamaConfig(vocab_size=len(words), **shape)).save_pretrained(folder)


@pytest.mark.very_slow
def test_the_trainer_of_transformers_shares_only_its_adapters_and_stops_with_the_run(run: RealRun) -> None:
    trainer = EXAMPLES / "peft_trainer.py"
    (run.folder / "input.txt").write_text(TEXT)
    save_tiny_model(run.folder / "tiny")
    output_of(run.example(trainer, "--create", "--model=tiny", "--home=bootstrap"))
    link = run.publish(round_s=1.0, total_rounds=4)
    output_of(run.example(trainer, link, "--model=tiny", "--home=peer"))

    run.command("export", run.folder / "exported")
    exported = load_file(run.folder / "exported" / "model.safetensors")
    saved = load_file(run.folder / "adapter" / "adapter_model.safetensors")
    torch.testing.assert_close({name.replace(".default", ""): each for name, each in exported.items()}, saved)
    assert all(each.any() for each in saved.values())  # half of them start as zeros
