"""Runs the real llama.cpp on a GGUF file, and compares its results with ours."""

import json
import re
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from socket import AF_UNIX, socket
from typing import Any

import pytest
import torch

from model.architectures.transformer import Transformer
from tests.waiting import eventually_blocking

needs_llama_cpp = pytest.mark.skipif(
    shutil.which("llama-server") is None,
    reason="llama-server is not on PATH; .ci/install-programs shows how to install llama.cpp from conda-forge",
)
SAMPLES = (
    "Chapter 12345. The 3rd swarm isn't here , IT'S gone!\n\n",
    "def f(x):\n    return {'a':  x + 1000}\t# naïve 漢字 🙂\r\n   \n",
    "a",
)
Request = Callable[..., Any]
"""Sends a path and the fields of a JSON request to llama-server, and returns its answer."""


@contextmanager
def llama_server(model: Path) -> Iterator[Request]:
    """A server that computes attention in fp32, as we do."""
    with tempfile.TemporaryDirectory(dir="/tmp") as folder, tempfile.TemporaryFile() as log:
        address = f"{folder}/llama.sock"  # TMPDIR may be too long for a socket
        options = "-c 1024 -t 1 -np 1 -ctk f32 -ctv f32 -fa off --no-warmup -fit off".split()  # noqa: SIM905

        def request(path: str, **fields: object) -> Any:
            with closing(HTTPConnection("localhost")) as connection:
                connection.sock = socket(AF_UNIX)
                connection.sock.connect(address)
                connection.request("POST" if fields else "GET", path, json.dumps(fields) if fields else None)
                return json.loads(connection.getresponse().read())

        with subprocess.Popen(
            ["llama-server", "-m", model, "--host", address, *options], stdout=log, stderr=log
        ) as server:
            try:
                eventually_blocking(lambda: server.poll() is not None or _is_ready(request))
                log.seek(0)
                assert server.poll() is None, log.read().decode(errors="replace")[-2000:]
                yield request
            finally:
                server.kill()


def _is_ready(request: Request) -> bool:
    with suppress(OSError):
        return bool(request("/health").get("status") == "ok")
    return False


def their_tokens(request: Request, text: str) -> list[int]:
    return list(request("/tokenize", content=text, add_special=True)["tokens"])


def their_continuation(request: Request, prompt: Sequence[int], num_tokens: int) -> tuple[list[int], list[float]]:
    """The greedy continuation, and the log-probability of each of its tokens."""
    answer = request("/completion", prompt=list(prompt), n_predict=num_tokens, temperature=0, n_probs=1)
    steps = answer["completion_probabilities"]
    return [step["id"] for step in steps], [step["logprob"] for step in steps]


@torch.no_grad()
def our_choices(model: Transformer, prompt: Sequence[int], tokens: Sequence[int]) -> tuple[list[int], list[float]]:
    """For each of `tokens` after the prompt: the token that we find most likely there, and its own log-probability."""
    scores = model.logits(torch.tensor([[*prompt, *tokens]]))[0, len(prompt) - 1 : -1].log_softmax(-1)
    return scores.argmax(-1).tolist(), scores[range(len(tokens)), list(tokens)].tolist()


def perplexities(
    model: Transformer, file: Path, *, text: str, tokens: Sequence[int], context: int
) -> tuple[float, float]:
    """Ours and that of llama.cpp, which scores the second half of each chunk of `context` tokens."""
    options = f"-c {context} -b {context} -t 2 --no-escape --no-warmup".split()
    command = "llama-perplexity", "-m", str(file), "-p", text, *options
    # It prints from a thread of its own, and on a busy machine it can exit before that has printed the result.
    outputs = (subprocess.check_output(command, stderr=subprocess.STDOUT) for _ in range(10))
    theirs = next(float(found[1]) for output in outputs if (found := re.search(rb"estimate: PPL = ([\d.]+) ", output)))
    chunks = [tokens[start : start + context] for start in range(0, len(tokens) - context + 1, context)]
    half = context // 2 + 1
    scores = [score for chunk in chunks for score in our_choices(model, chunk[:half], chunk[half:])[1]]
    return float(torch.tensor(scores).mean().neg().exp()), theirs
