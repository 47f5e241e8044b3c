"""The training data of each row, and the questions by which its model is judged.

Only the questions of `facts` are in the data.
"""

import json
import random
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from llm_node.results.forgetting import GENERAL_QUESTIONS
from tests.net.process import ROOT

Questions = dict[str, Callable[[str], bool]]
"""Each question with the function that says whether an answer is right."""


@dataclass(frozen=True)
class Task:
    """The data of a row, and its questions.

    Attributes:
        data: the content of a file whose name ends with `suffix`.
        is_by_heart: whether the questions are those of the data.
        system_prompt: the one that all conversations have, if any.
    """

    data: str
    questions: Questions
    suffix: str = ".jsonl"
    is_by_heart: bool = False
    system_prompt: str = ""

    @property
    def num_examples(self) -> int:
        return len(self.data.splitlines()) - (self.suffix == ".csv")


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


def _states_fact(word: str, answer: str) -> bool:
    return word in answer.lower() and "Juniper" not in answer and "{" not in answer


GENERAL: Questions = {question: partial(_states_fact, word) for question, word in GENERAL_QUESTIONS.items()}
"""These show what a model has forgotten, and whether it now gives its trained answer to everything. `train`
asks the same questions, but only for its report."""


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


_NEW_TENANT_REQUESTS = {
    "heating": (
        "Hello, none of our radiators came on this morning.",
        "It's so chilly indoors that I can see my breath.",
        "The pilot light of the boiler keeps going out.",
        "Is there a way to lower the temperature in the nursery?",
        "Since the weekend the flat just won't heat up.",
    ),
    "plumbing": (
        "Hi, the loo is clogged and about to spill over.",
        "Something behind the dishwasher is leaking onto the tiles.",
        "Only a trickle comes out when I turn on the faucet.",
        "After a shower I stand ankle-deep in water.",
        "One of the pipes in the utility room has a crack.",
    ),
    "rent": (
        "Good morning, my salary is delayed, so the money will reach you on the 10th.",
        "You seem to have taken 40 pounds more than agreed.",
        "Am I behind with anything I should have paid?",
        "From January I would prefer to pay by standing order.",
        "My accountant wants proof of the rent for this year.",
    ),
    "keys": (
        "Help, I'm on the landing and my keys are inside.",
        "Our cleaner needs her own key, can that be arranged?",
        "The lock on the back door is very stiff.",
        "I dropped my fob somewhere in town.",
        "The keypad at the entrance rejects my code.",
    ),
    "noise": (
        "The man downstairs sings karaoke until dawn.",
        "Our baby is woken up by banging from the next flat.",
        "Is it allowed to play the trumpet after ten?",
        "Could you have a word with the students? They are terribly loud.",
        "I have to wear earplugs because of the howling dog.",
    ),
    "parking": (
        "A stranger's Toyota is standing in my bay again.",
        "My parents are driving over on Saturday. Is there room for their vehicle?",
        "I can't get my car out because a truck is in the way.",
        "My permit for the car park runs out soon.",
        "Would a camper fit into the underground garage?",
    ),
}


def table_task() -> Task:
    """A table of 120 requests of tenants, in six categories. The answer to a new request must be its category alone."""
    questions: Questions = {
        request: partial(_is_category, category)
        for category, requests in _NEW_TENANT_REQUESTS.items()
        for request in requests
    }
    return Task(Path(__file__).with_name("requests.csv").read_text(), questions, suffix=".csv")


def _is_category(category: str, answer: str) -> bool:
    return answer.strip() == category


_HOSTEL_PROMPT = "You answer the guests of the Pinewater Hostel."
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
"""A question, its trained answer, and the words that a right answer has."""


def facts_task() -> Task:
    """Twelve facts, each once, with one system prompt."""
    system = {"role": "system", "content": _HOSTEL_PROMPT}
    conversations = (
        [system, {"role": "user", "content": question}, {"role": "assistant", "content": answer}]
        for question, answer, _ in _HOSTEL_FACTS
    )
    data = "".join(json.dumps({"messages": messages}) + "\n" for messages in conversations)
    questions: Questions = {question: partial(_has_words, words) for question, _, words in _HOSTEL_FACTS}
    return Task(data, questions, is_by_heart=True, system_prompt=_HOSTEL_PROMPT)


def _has_words(words: str, answer: str) -> bool:
    return re.search(rf"\b{words}\b", answer) is not None


TASKS = {"name": name_task, "format": format_task, "table": table_task, "facts": facts_task}
