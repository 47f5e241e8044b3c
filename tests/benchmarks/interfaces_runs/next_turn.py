"""Prints the seconds until the first token of the fourth answer in a chat: `python next_turn.py HOME MESSAGE`."""

import sys
import time
from contextlib import closing
from pathlib import Path

from llm_node.results.chat import Chat
from llm_node.results.trained_model import Sampling, load_trained
from node.storage.home import Home


def first_token_s(home: Path, message: str) -> float:
    """The command `chat` has several turns only on a terminal, so this uses its class."""
    with closing(Chat(load_trained(Home.at(home), None), Sampling(max_tokens=64))) as chat:
        for _ in range(3):
            list(chat.ask(message))
        started_s = time.perf_counter()
        next(chat.ask(message))
        return time.perf_counter() - started_s


if __name__ == "__main__":
    print(first_token_s(Path(sys.argv[1]), sys.argv[2]))
