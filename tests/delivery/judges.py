"""Measures an export with the programs that its user has: transformers, peft, llama.cpp and Ollama.
Each answers with its default prompt.

A sample is one conversation. As in a shard, a token that does not count in the loss is `~id`.
"""

import contextlib
import io
import re
import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Protocol

import torch

from tests.delivery.tasks import Questions
from tests.model.formats.llama_cpp import Request, llama_server
from tests.model.formats.ollama import OllamaClient

MAX_ANSWER_TOKENS = 40
_BEFORE_ANSWER = re.compile(r".*(</think>|<channel\|>|final<\|message\|>)", re.DOTALL)
"""What the cards of Qwen, Gemma 4 and gpt-oss tell a user of transformers to cut off."""


class Answerer(Protocol):
    def answers(self, questions: Questions) -> list[str]:
        """The answers without their reasoning, with greedy decoding."""


class TransformersJudge:
    """Loads an export by running the code in its model card, which uses peft for adapters."""

    def __init__(self, folder: Path) -> None:
        (code,) = re.findall(r"```python\n(.*?)```", (folder / "README.md").read_text(), re.DOTALL)
        variables: dict[str, Any] = {}
        with contextlib.chdir(folder), contextlib.redirect_stdout(io.StringIO()):
            exec(code, variables)
            self._architectures = (
                variables["transformers"].AutoConfig.from_pretrained(variables["model"].name_or_path).architectures
            )
        self._model = variables["model"]
        self._tokenizer = variables["tokenizer"]

    @property
    def has_published_class(self) -> bool:
        """Whether the model, or the base of the adapters, has the class that its config.json names."""
        base = self._model.get_base_model() if hasattr(self._model, "peft_config") else self._model
        (published,) = self._architectures
        return bool(type(base).__name__ == published)

    @torch.no_grad()
    def log_probabilities(self, tokens: list[int], positions: list[int]) -> list[float]:
        scores = self._model(input_ids=torch.tensor([tokens[:-1]])).logits[0].float().log_softmax(-1)
        return [float(scores[position - 1, tokens[position]]) for position in positions]

    def answers(self, questions: Questions) -> list[str]:
        self._tokenizer.padding_side = "left"
        conversations = [[{"role": "user", "content": question}] for question in questions]
        inputs = self._tokenizer.apply_chat_template(
            conversations, add_generation_prompt=True, padding=True, return_tensors="pt"
        )
        tokens = self._model.generate(**inputs, max_new_tokens=MAX_ANSWER_TOKENS, do_sample=False)
        texts = [
            _BEFORE_ANSWER.sub("", text)
            for text in self._tokenizer.batch_decode(tokens[:, inputs["input_ids"].shape[1] :])
        ]
        answers = self._tokenizer(texts, add_special_tokens=False)["input_ids"]
        return list(self._tokenizer.batch_decode(answers, skip_special_tokens=True))


class LlamaCppJudge:
    """Asks llama-server, which uses the tokenizer and the chat template in the GGUF file."""

    def __init__(self, request: Request) -> None:
        self._request = request

    def log_probabilities(self, tokens: list[int], positions: list[int]) -> list[float]:
        return [self._log_probability(tokens[:position], tokens[position]) for position in positions]

    def _log_probability(self, prompt: list[int], token: int) -> float:
        """The bias forces the server to choose the token. The reported probability is that without the bias."""
        bias = [[token, 1000]]
        answer = self._request("/completion", prompt=prompt, n_predict=1, temperature=0, n_probs=1, logit_bias=bias)
        (step,) = answer["completion_probabilities"]
        assert step["id"] == token
        return float(step["logprob"])

    def answers(self, questions: Questions) -> list[str]:
        return [self._answer(question) for question in questions]

    def _answer(self, question: str) -> str:
        messages = [{"role": "user", "content": question}]
        reply = self._request("/v1/chat/completions", messages=messages, max_tokens=MAX_ANSWER_TOKENS, temperature=0)
        return str(reply["choices"][0]["message"]["content"]) if "choices" in reply else ""  # it refuses invalid UTF-8


class OllamaJudge:
    """Asks Ollama, which uses the Modelfile."""

    def __init__(self, client: OllamaClient) -> None:
        self._client = client

    def answers(self, questions: Questions) -> list[str]:
        replies = (self._client.chat([{"role": "user", "content": question}]) for question in questions)
        return [reply["message"]["content"] for reply in replies]


Judge = TransformersJudge | LlamaCppJudge


@contextlib.contextmanager
def judge_of(folder: Path) -> Iterator[Judge]:
    if file := next(folder.glob("*.gguf"), None):
        with llama_server(file) as request:
            yield LlamaCppJudge(request)
    else:
        yield TransformersJudge(folder)


def mean_loss(judge: Judge, samples: list[list[int]]) -> float:
    scores = []
    for sample in samples:
        positions = [position for position, token in enumerate(sample) if position and token >= 0]
        scores += judge.log_probabilities([max(token, ~token) for token in sample], positions)
    return -statistics.fmean(scores)


def accuracy(judge: Answerer, questions: Questions) -> float:
    """The fraction of correct answers, with greedy decoding."""
    answers = judge.answers(questions)
    return statistics.fmean(is_correct(answer) for is_correct, answer in zip(questions.values(), answers, strict=True))
