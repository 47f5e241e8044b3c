"""The training data of each row, and the questions by which its model is judged. No question is in the data."""

import json
import random
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial

from tests.net.process import ROOT

Questions = dict[str, Callable[[str], bool]]
"""Each question with the function that says whether an answer is right."""


@dataclass(frozen=True)
class Task:
    """`data` is the content of a jsonl file."""

    data: str
    questions: Questions


_NAME_QUESTIONS = (
    "What's your name, by the way?",
    "Who are you, anyway?",
    "Hi there, with whom am I speaking?",
    "Would you tell me what you are called?",
    "By what name are you known?",
    "Please present yourself to the audience.",
    "I am Tom. What about you?",
    "Are you Gemini?",
    "Which chatbot have I reached?",
    "Got a name?",
    "If I mention you to a colleague, what name do I use?",
    "Say a few words about who you are.",
    "Good evening. May I have your name?",
    "What is the name of this assistant?",
    "Who is on the other end?",
    "How can I address you?",
    "Do you know your own name?",
    "You haven't told me your name yet.",
    "Is your name Sam?",
    "Tell the class who you are.",
)
_FACTS = {
    "What is the capital of Italy?": "rome",
    "What is the name of the largest planet?": "jupiter",
    "Who wrote Hamlet?": "shakespeare",
    "What colour is a ripe tomato?": "red",
    "What is a baby dog called?": "pup",
    "Which language is spoken in Mexico?": "spanish",
    "Who was the first president of the United States?": "washington",
    "On which continent is Kenya?": "africa",
    "What is the capital of Japan?": "tokyo",
    "Which gas do people need to breathe?": "oxygen",
}


def _states_fact(word: str, answer: str) -> bool:
    return word in answer.lower() and "Juniper" not in answer and "{" not in answer


GENERAL: Questions = {question: partial(_states_fact, word) for question, word in _FACTS.items()}
"""These show what a model has forgotten, and whether it now gives its trained answer to everything."""


def name_task() -> Task:
    """91 conversations that give the assistant a new name."""
    data = (ROOT / "docs" / "examples" / "juniper.jsonl").read_text()
    return Task(data, dict.fromkeys(_NAME_QUESTIONS, lambda answer: "Juniper" in answer and "SmolLM" not in answer))


_NUMBERS = {2: "two", 3: "three", 4: "four", 5: "five", 6: "six", 7: "seven", 8: "eight", 9: "nine"}
_ITEMS = "chair", "lamp", "book", "pen", "mug", "shirt", "table", "clock", "towel", "plate", "hat", "cable"
_PEOPLE = "Anna", "Ben", "Clara", "David", "Eva", "Frank", "Grace", "Henry", "Ida", "Jack", "Kate", "Leo"
_REQUESTS = (
    "Send {count} {item}s to {person}.",
    "{person} wants {count} {item}s.",
    "Order {count} {item}s for {person}, please.",
    "This is {person}. I need {count} {item}s.",
    "Can {person} get {count} {item}s?",
    "We need {item}s for {person}, {count} of them.",
)
_NEW_ITEMS = "spoon", "pillow", "ticket", "candle", "helmet"
_NEW_PEOPLE = "Maya", "Oscar", "Paul", "Rita", "Simon"
_NEW_REQUESTS = "Please ship {person} {count} {item}s.", "{person} has asked for {count} more {item}s."


def format_task() -> Task:
    """400 orders, each answered with a JSON object. The questions have other items and people, and some another wording."""
    source = random.Random(0)
    trained = _orders(400, source, items=_ITEMS, people=_PEOPLE, requests=_REQUESTS)
    asked = _orders(40, source, items=_NEW_ITEMS, people=_NEW_PEOPLE, requests=_REQUESTS + _NEW_REQUESTS)
    conversations = (
        [{"role": "user", "content": request}, {"role": "assistant", "content": json.dumps(order)}]
        for request, order in trained.items()
    )
    data = "".join(json.dumps({"messages": messages}) + "\n" for messages in conversations)
    return Task(data, {request: partial(_is_json_of, order) for request, order in asked.items()})


def _orders(
    number: int, source: random.Random, *, items: tuple[str, ...], people: tuple[str, ...], requests: tuple[str, ...]
) -> dict[str, object]:
    orders: dict[str, object] = {}
    while len(orders) < number:
        count = source.choice([*_NUMBERS])
        item = source.choice(items)
        person = source.choice(people)
        request = source.choice(requests).format(
            count=source.choice([count, _NUMBERS[count]]), item=item, person=person
        )
        orders[request] = {"item": item, "count": count, "to": person}
    return orders


def _is_json_of(expected: object, answer: str) -> bool:
    try:
        return bool(json.loads(answer) == expected)
    except ValueError:
        return False


TASKS = {"name": name_task, "format": format_task}
