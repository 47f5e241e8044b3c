"""Runs the real Ollama on loopback, with a home folder of its own."""

import functools
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from packaging.version import Version

from model.formats.modelfile import MIN_OLLAMA_VERSION
from tests.waiting import eventually_blocking

needs_ollama = pytest.mark.skipif(
    shutil.which("ollama") is None,
    reason="ollama is not on PATH; .ci/install-programs shows how to install it from conda-forge",
)


@dataclass
class OllamaClient:
    """Works with one model at a time."""

    environment: dict[str, str]

    def create(self, modelfile: Path) -> None:
        command = "ollama", "create", "test", "-f", str(modelfile)
        result = subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stderr[-500:]

    def request(self, path: str, **fields: object) -> Any:
        with closing(HTTPConnection(self.environment["OLLAMA_HOST"])) as connection:
            connection.request("POST" if fields else "GET", path, json.dumps(fields) if fields else None)
            answer = json.loads(connection.getresponse().read())
        assert "error" not in answer, answer
        return answer

    def chat(self, messages: list[dict[str, Any]], **fields: object) -> Any:
        options = {"num_thread": 1, "temperature": 0, "num_predict": 200}
        request = {"model": "test", "messages": messages, "stream": False, "options": options, **fields}
        return self.request("/api/chat", **request)

    def prompt(self, messages: list[dict[str, Any]], **fields: object) -> str:
        answer = self.chat(messages, _debug_render_only=True, truncate=False, **fields)
        return str(answer["_debug_info"]["rendered_template"])


@contextmanager
def ollama_server(home: Path) -> Iterator[OllamaClient]:
    environment = {name: os.environ[name] for name in ("PATH", "TZ") if name in os.environ}
    environment |= {"HOME": str(home), "OLLAMA_HOST": "127.0.0.1:0", "OLLAMA_NO_CLOUD": "1"}
    log = home / "log"
    with (
        log.open("w") as file,
        subprocess.Popen(["ollama", "serve"], env=environment, stdout=file, stderr=file, process_group=0) as server,
    ):
        try:
            listening = re.compile(r"Listening on (\S+) ")
            eventually_blocking(lambda: server.poll() is not None or listening.search(log.read_text()))
            found = listening.search(log.read_text())
            assert found, log.read_text()[-2000:]
            yield OllamaClient(environment | {"OLLAMA_HOST": found[1]})
        finally:
            if server.poll() is None:
                os.killpg(server.pid, signal.SIGKILL)  # each loaded model has a process too


@functools.cache
def has_current_ollama() -> bool:
    """Whether the installed Ollama runs the template in a GGUF file. An older one can only import the file."""
    if shutil.which("ollama") is None:
        return False
    with tempfile.TemporaryDirectory() as home, ollama_server(Path(home)) as client:
        return Version(client.request("/api/version")["version"]) >= Version(MIN_OLLAMA_VERSION)
