"""The commands in the documents exist, and those of the tutorials do what the text says."""

import re
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests import ROOT
from tests.figures.reference import command_contexts
from tests.net.process import AT_NORMAL_PRIORITY, environment
from tests.net.swarm import LISTEN

PAGES = sorted([ROOT / "README.md", ROOT / "SECURITY.md", *(ROOT / "docs").rglob("*.md")])


def commands_of(page: Path) -> list[list[str]]:
    """The arguments of each `llm-node` command in the page's blocks of shell code."""
    lines = "".join(re.findall(r"```sh\n(.*?)```", page.read_text(), re.DOTALL)).splitlines()
    return [shlex.split(line, comments=True)[1:] for line in lines if line.startswith("llm-node ")]


def follow(page: str, folder: Path) -> list[str]:
    """Run the commands of a tutorial in `folder`, on the loopback interface, and return their outputs."""
    (folder / "docs").symlink_to(ROOT / "docs")
    outputs = []
    with tempfile.TemporaryDirectory() as temporary:
        variables = environment(Path(temporary)) | {"LLM_NODE_HOME": str(folder / "home"), "PYTHONPATH": str(ROOT)}
        for arguments in commands_of(ROOT / "docs/start" / page):
            offline = (LISTEN, "--no-port-mapping", "--http=127.0.0.1:0") if arguments[0] == "train" else ()
            command = sys.executable, "-c", AT_NORMAL_PRIORITY, *arguments, *offline
            result = subprocess.run(
                command,
                cwd=folder,
                env=variables,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                text=True,
                check=False,
            )
            assert result.returncode == 0, (arguments, result.stdout, result.stderr)
            outputs.append(result.stdout)
    return outputs


def losses(output: str) -> list[float]:
    """The held-out losses that `train` prints: before and after."""
    (found,) = re.findall(r"Held-out loss: ([\d.]+) before, ([\d.]+) after", output)
    return [float(loss) for loss in found]


def test_each_command_and_option_in_the_documents_exists() -> None:
    contexts = command_contexts()
    unknown = []
    for page in PAGES:
        for words in commands_of(page):
            if words[:2] == ["service", "install"]:
                words = words[2:]
            context = contexts.get(words[0]) or contexts[" ".join(words[:2])]
            known = {flag for option in context.command.params for flag in (*option.opts, *option.secondary_opts)}
            flags = {word.partition("=")[0] for word in words if word.startswith("--")}
            unknown += [f"{page.name}: {words[0]} {flag}" for flag in flags - known]
    assert not unknown


@pytest.mark.net
@pytest.mark.very_slow
def test_the_fine_tuning_tutorial_teaches_the_model_its_name(tmp_path: Path) -> None:
    trained, answer, _ = follow("fine-tuning.md", tmp_path)
    before, after = losses(trained)
    assert after < before / 2
    assert "Juniper" in answer
    assert (tmp_path / "juniper-model-gguf" / "Modelfile").exists()


@pytest.mark.net
@pytest.mark.very_slow
def test_the_pretraining_tutorial_trains_a_model_and_then_a_better_one(tmp_path: Path) -> None:
    trained, text, _, listed, compared, _ = follow("pretraining.md", tmp_path)
    before, after = losses(trained)
    assert after < before - 2.0
    assert text.startswith("def read_file(path):")
    assert "stdlib" in listed
    assert "longer" in listed
    ((longer, first),) = re.findall(r"^loss +([\d.]+) +([\d.]+)", compared, re.MULTILINE)
    assert float(longer) < float(first)
