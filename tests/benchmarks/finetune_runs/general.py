"""Asks a model general questions with transformers: `python -m tests.benchmarks.finetune_runs.general MODEL`.

A language model has written the questions and their answers. None is about a fact of the prompts that `--keep-skills`
rehearses. A greedy answer is correct if it has the expected word, unless it has the form of a task's answer.
The last line is a JSON object with the numbers of the correct answers.
"""

import json
import re
import sys
from typing import Any

import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from tests.benchmarks.finetune_runs.judge import fastest_dtype

QUESTIONS = {
    "What is the capital of Russia?": "moscow",
    "What is the capital of Greece?": "athens",
    "What is the capital of China?": "beijing",
    "What is the capital of Ireland?": "dublin",
    "In which city is the Eiffel Tower?": "paris",
    "In which country is the Taj Mahal?": "india",
    "Which country has the city of Toronto?": "canada",
    "Which river flows through Cairo?": "nile",
    "What is the largest hot desert?": "sahara",
    "What is the largest continent?": "asia",
    "Which ocean lies between Europe and America?": "atlantic",
    "Name the mountain range that has Mount Everest.": "himalaya",
    "Who painted The Starry Night?": "gogh",
    "Who wrote Pride and Prejudice?": "austen",
    "Who wrote the Harry Potter books?": "rowling",
    "Who wrote Oliver Twist?": "dickens",
    "Who composed the Moonlight Sonata?": "beethoven",
    "Who was the first person to walk on the Moon?": "armstrong",
    "Who proposed the theory of evolution by natural selection?": "darwin",
    "Who discovered penicillin?": "fleming",
    "Who founded Microsoft?": "gates",
    "Who is the king of the Greek gods?": "zeus",
    "In which year did World War II end?": "1945",
    "Which famous ship hit an iceberg in 1912?": "titanic",
    "Which planet is closest to the Sun?": "mercury",
    "Which planet is famous for its rings?": "saturn",
    "What is the name of our galaxy?": "milky way",
    "Which force makes things fall to the ground?": "gravit",
    "What is the chemical formula of water?": "h2o|h₂o",
    "What is the chemical symbol of iron?": r"fe\b",
    "What is the lightest element?": "hydrogen",
    "What is the hardest natural mineral?": "diamond",
    "At how many degrees Celsius does water boil?": "100",
    "Which molecule carries genetic information?": "dna",
    "Which organs do humans use to breathe?": "lung",
    "What is the largest organ of the human body?": "skin",
    "Which instrument measures temperature?": "thermometer",
    "What is the fastest land animal?": "cheetah",
    "Which animal has the longest neck?": "giraffe",
    "What is a baby cat called?": "kitten",
    "What does a caterpillar turn into?": "butterfl",
    "How many legs does a spider have?": r"eight|8\b",
    "How many days are in a week?": r"seven|7\b",
    "How many minutes are in an hour?": "sixty|60",
    "How many sides does a hexagon have?": r"six|6\b",
    "What is the square root of 81?": r"nine|9\b",
    "What is 5 times 5?": "25",
    "Which month comes after March?": "april",
    "What is the opposite of hot?": "cold",
    "What is the plural of child?": "children",
    "What is the past tense of go?": "went",
    "How do you say thank you in Spanish?": "gracias",
    "Which language is spoken in Austria?": "german",
    "Which colour do you get by mixing blue and yellow?": "green",
    "Which fruit is wine made from?": "grape",
    "What is cheese made from?": "milk",
    "Which country does sushi come from?": "japan",
    "Which sport is played at Wimbledon?": "tennis",
    "What does CPU stand for?": "central processing",
    "Which company makes the iPhone?": "apple",
}
"""A correct answer has a word that begins with the given pattern."""
_ANSWER_TOKENS = 24
_TASK_MARKS = re.compile("[_{]")
"""The marks of a label or of JSON."""


@torch.no_grad()
def answers(folder: str) -> list[str]:
    model: Any = AutoModelForCausalLM.from_pretrained(folder, dtype=fastest_dtype())
    tokenizer: Any = AutoTokenizer.from_pretrained(folder, padding_side="left")
    chats = [[{"role": "user", "content": question}] for question in QUESTIONS]
    given = tokenizer.apply_chat_template(chats, add_generation_prompt=True, padding=True, return_tensors="pt")
    written = model.generate(**given, max_new_tokens=_ANSWER_TOKENS, do_sample=False)
    return [*tokenizer.batch_decode(written[:, given["input_ids"].shape[1] :], skip_special_tokens=True)]


def is_correct(answer: str, pattern: str) -> bool:
    return bool(re.search(rf"\b(?:{pattern})", answer, re.IGNORECASE)) and not _TASK_MARKS.search(answer)


if __name__ == "__main__":
    found = answers(sys.argv[1])
    print(json.dumps(found), file=sys.stderr)
    marks = map(is_correct, found, QUESTIONS.values(), strict=True)
    print(json.dumps({"correct": [number for number, mark in enumerate(marks) if mark], "questions": len(found)}))
