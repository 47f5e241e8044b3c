"""Prints the mean seconds of `Swarm.step` in a script that hosts a run: `python api_step.py WIDTH HOME [OPTION …]`."""

import sys
import time

import torch

import llm_node

_NUM_STEPS = 300
_TRAINING_S = 0.01


def mean_step_s(width: int, home: str, options: list[str]) -> float:
    """The model is one square matrix. A pause takes the place of its training."""
    model = torch.nn.Linear(width, width)
    host = llm_node.Host(options=["--http=127.0.0.1:0", *options])
    total_s = 0.0
    with llm_node.Swarm(host, model, home=home, options=options) as swarm:
        for _ in range(_NUM_STEPS):
            time.sleep(_TRAINING_S)
            started_s = time.perf_counter()
            swarm.step(32, loss=1.0)
            total_s += time.perf_counter() - started_s
        swarm.close()
    return total_s / _NUM_STEPS


if __name__ == "__main__":
    print(mean_step_s(int(sys.argv[1]), sys.argv[2], sys.argv[3:]))
