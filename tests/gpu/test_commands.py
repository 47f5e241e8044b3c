"""The commands other than `join` that compute, on a machine with a GPU."""

import json
import re
import sys
from pathlib import Path

import pytest

from node.storage.home import Home
from tests.gpu.emulated.spec import GpuSpec
from tests.gpu.gpu import Gpu
from tests.gpu.scenarios import on
from tests.llm_node.cli.runner import done
from tests.net.process import Fork

pytestmark = [pytest.mark.net, pytest.mark.slow]

MODEST = GpuSpec(has_bf16=False, has_float64=False)
TOO_SMALL = GpuSpec(memory_bytes=16 << 10)


def output_of(gpu: Gpu, *arguments: str) -> str:
    """Run a command that must succeed."""
    errors = gpu.folder / "errors"
    process = Fork(arguments, temporary=gpu.folder, errors=errors, program=gpu.program)
    with process.stdout:
        output = process.stdout.read()
    assert process.wait() == 0, output + errors.read_text()
    return output


def assert_used_if_large_enough(gpu: Gpu) -> None:
    """A few launches only show that the GPU was tried out."""
    assert (gpu.meter.num_launches > 30) == (gpu.spec != TOO_SMALL)


@on(GpuSpec())
def test_doctor_finds_that_the_gpu_works(gpu: Gpu, tmp_path: Path) -> None:
    findings = json.loads(output_of(gpu, "doctor", "--json", f"--home={tmp_path}"))["findings"]
    assert {finding["level"] for finding in findings if finding["check"] == "gpu"} == {"ok"}, findings
    assert_used_if_large_enough(gpu)


@on(GpuSpec(name="Unusual GPU", has_bf16=False, wrong_in="int8"))
def test_the_report_has_each_precision_and_no_personal_data(gpu: Gpu, tmp_path: Path) -> None:
    output = output_of(gpu, "doctor", "--report", "--json", f"--home={tmp_path}")
    heading, *lines = (finding["text"] for finding in json.loads(output)["findings"] if finding["check"] == "gpu")
    results = dict(line.split(": ", 1) for line in lines)
    assert heading.startswith("Unusual GPU, 8.0 GiB; bf16: no")
    assert re.fullmatch(r"[\d,]+ tokens/s, error 0\.\d\d %", results["fp16"])
    assert results["fp16, activation checkpointing, layer streaming, adapters on a 4-bit base"].startswith("error 0.")
    assert "NOT_SUPPORTED" in results["bf16"]
    assert results["torch integer_matmul"] == "its results are wrong"
    assert not any("int8" in name for name in results)
    assert not any(private in output for private in (str(tmp_path), str(Path.home()), sys.prefix))


@on(GpuSpec())
def test_estimate_measures_the_gpu(gpu: Gpu) -> None:
    assert f"this machine's {gpu.kind}" in output_of(gpu, "estimate", "--kind=this", "--json")
    assert_used_if_large_enough(gpu)


@on(GpuSpec(), MODEST, TOO_SMALL)
@pytest.mark.expects_warning("too little free memory, so the CPU")
def test_generate_writes_the_same_text_as_on_a_cpu(gpu: Gpu, chat_home: Home) -> None:
    arguments = "generate", "### User:\nAgain\n\n### Assistant:\n", f"--home={chat_home.root}", "--temperature=0"
    assert output_of(gpu, *arguments) == done(*arguments, "--device=cpu")
    assert_used_if_large_enough(gpu)


@on(GpuSpec(), MODEST)
def test_chat_samples_an_answer(gpu: Gpu, chat_home: Home) -> None:
    assert output_of(gpu, "chat", "Zebra c", f"--home={chat_home.root}", "--temperature=0.1") == "Fine.\n"
    assert_used_if_large_enough(gpu)


@on(GpuSpec(), MODEST, TOO_SMALL)
@pytest.mark.expects_warning("too little free memory, so the CPU")
def test_evaluate_finds_the_same_loss_as_on_a_cpu(gpu: Gpu, chat_home: Home) -> None:
    arguments = "evaluate", f"--home={chat_home.root}", "--json"
    found = json.loads(output_of(gpu, *arguments))["heldout"]["loss"]
    assert found == pytest.approx(json.loads(done(*arguments, "--device=cpu"))["heldout"]["loss"], abs=1e-3)
    assert_used_if_large_enough(gpu)
