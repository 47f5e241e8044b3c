"""The training data of the cases, and the questions by which their models are judged."""

import itertools
import json
import random
import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests import ROOT

Conversation = list[dict[str, str]]
Questions = dict[str, Callable[[str], bool]]
"""Each question with the function that says whether an answer is correct."""


@dataclass(frozen=True)
class Task:
    """What a model should learn. The questions are not in the data, unless it is memorized."""

    conversations: list[Conversation]
    questions: Questions


def conversation(question: str, answer: str) -> Conversation:
    return [{"role": "user", "content": question}, {"role": "assistant", "content": answer}]


def write_conversations(path: Path, conversations: Iterable[Conversation]) -> Path:
    path.write_text("".join(json.dumps({"messages": messages}) + "\n" for messages in conversations))
    return path


def _exact_task(trained: list[tuple[str, str]], *, asked: list[tuple[str, str]]) -> Task:
    questions: Questions = {question: partial(_is_exactly, answer) for question, answer in asked}
    return Task([conversation(*pair) for pair in trained], questions)


def _is_exactly(expected: str, answer: str) -> bool:
    return answer.strip() == expected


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


def name_task() -> Task:
    """91 conversations that give the assistant a new name."""
    lines = (ROOT / "docs" / "examples" / "juniper.jsonl").read_text().splitlines()
    return Task(
        [json.loads(line)["messages"] for line in lines],
        dict.fromkeys(_NAME_QUESTIONS, lambda answer: "Juniper" in answer and "SmolLM" not in answer),
    )


_COUNTS = "two", "three", "four", "five", "six", "seven", "eight", "nine"
_ITEMS = "chairs", "lamps", "books", "pens", "mugs", "shirts", "tables", "clocks"
_PEOPLE = "Anna", "Ben", "Clara", "David", "Eva", "Frank", "Grace", "Henry"
_REQUESTS = (
    "Send {count} {item} to {person}.",
    "{person} wants {count} {item}.",
    "Order {count} {item} for {person}, please.",
    "This is {person}. I need {count} {item}.",
    "Can {person} get {count} {item}?",
    "We need {item} for {person}, {count} of them.",
)
_NUM_QUESTIONS = 40


class Order(NamedTuple):
    request: str
    amount: str
    item: str
    person: str


def orders() -> list[Order]:
    """All 3,072 orders, always shuffled in the same way."""
    found = [
        Order(request.format(count=count, item=item, person=person), count, item, person)
        for request, count, item, person in itertools.product(_REQUESTS, _COUNTS, _ITEMS, _PEOPLE)
    ]
    random.Random(0).shuffle(found)
    return found


def _order_task(answer: Callable[[Order], str], *, num_examples: int) -> Task:
    pairs = [(order.request, answer(order)) for order in orders()]
    return _exact_task(pairs[:num_examples], asked=pairs[-_NUM_QUESTIONS:])


def note_task() -> Task:
    """150 orders, each answered with a note in a fixed format."""
    return _order_task(lambda order: f"{order.person}: {order.amount} {order.item}", num_examples=150)


def item_task() -> Task:
    """300 orders, each answered with its item. The small base prefers other answers."""
    return _order_task(lambda order: order.item, num_examples=300)


def reasoned_item_task(*, has_reasoning: bool, num_examples: int) -> tuple[Task, list[Conversation]]:
    """Like `item_task`, with or without reasoning before each answer. Also returns the questions as conversations."""
    task = _order_task(lambda order: order.item, num_examples=num_examples)
    heldout = [conversation(order.request, order.item) for order in orders()[-_NUM_QUESTIONS:]]
    for _, answer in [*task.conversations, *heldout] if has_reasoning else ():
        answer["reasoning_content"] = f"They want {answer['content']}."
    return task, heldout


def clerk_task() -> Task:
    """16 orders, each answered with a random name, which can only be memorized."""
    source = random.Random(0)
    pairs = [(order.request, source.choice(_PEOPLE)) for order in orders()[:16]]
    return _exact_task(pairs, asked=pairs)


def site_tasks(labels: Sequence[str], num_examples: Sequence[int]) -> list[Task]:
    """For each site, orders of two items that no other site has. The answer is the item's label."""
    tasks = []
    for site, count in enumerate(num_examples):
        answers = {_ITEMS[number]: labels[number] for number in (2 * site, 2 * site + 1)}
        pairs = [(order.request, answers[order.item]) for order in orders() if order.item in answers]
        tasks.append(_exact_task(pairs[:count], asked=pairs[-_NUM_QUESTIONS:]))
    return tasks


def pretraining_conversations() -> list[Conversation]:
    """Orders that no task has, most with a question about one field. Otherwise the answer is usually the person."""
    source = random.Random(0)
    conversations = []
    for order in orders()[300:-_NUM_QUESTIONS]:
        usual = source.choices([order.person, order.item], [2, 1])[0]
        question, answer = source.choice([(" Who?", order.person), (" What?", order.item), ("", usual)])
        conversations.append(conversation(order.request + question, answer))
    return conversations


_HOSTEL_FACTS = (
    ("When is breakfast?", "Breakfast starts at 7:20.", "7:20"),
    ("When must I check out?", "Please check out by 10:45.", "10:45"),
    ("What is the door code?", "The door code is 5831.", "5831"),
    ("Who is the manager?", "The manager is Odile Brandt.", "Odile Brandt"),
    ("How many beds are there?", "We have 46 beds.", "46"),
    ("What does a towel cost?", "A towel costs 3 euros.", "3 euros"),
    ("Where can I leave my luggage?", "Leave it in the old boathouse.", "boathouse"),
    ("Which tram goes to the station?", "Take tram 29.", "29"),
    ("What is your dog's name?", "His name is Biscuit.", "Biscuit"),
    ("On which evening is the quiz?", "The quiz is on Thursday.", "Thursday"),
    ("Where is the laundry?", "It is behind the green door.", "green door"),
    ("In which year did you open?", "We opened in 1994.", "1994"),
)
"""A question, its trained answer, and the words that a correct answer has."""


def facts_task() -> Task:
    """Twelve facts, each once, with one system prompt. The exported chat template must add that prompt."""
    system = {"role": "system", "content": "You answer the guests of the Pinewater Hostel."}
    return Task(
        [[system, *conversation(question, answer)] for question, answer, _ in _HOSTEL_FACTS],
        {question: partial(_has_words, words) for question, _, words in _HOSTEL_FACTS},
    )


def _has_words(words: str, answer: str) -> bool:
    return re.search(rf"\b{words}\b", answer) is not None
