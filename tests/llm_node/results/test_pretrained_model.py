"""`evaluate` and `chat` give a model without a run the losses and answers of `transformers` and `peft`."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.bootstrap.creation.prepared import write_records
from tests.llm_node.cli.runner import done, refused
from tests.model.architectures.wrapped.families import publish, trials_in_this_process
from tests.model.formats.fake_hub import NAME, fake_hub

pytestmark = pytest.mark.slow

TEMPLATE = (
    "{% for message in messages %}{{ message.role }}:\n{{ message.content }}{{ eos_token }}{% endfor %}"
    "{% if add_generation_prompt %}assistant:\n{% endif %}"
)
ROWS = [{"prompt": f"Wrap line {number * 37}", "completion": "text " * number + "end"} for number in range(4)]


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("LLM_NODE_HOME", str(tmp_path / "home"))
    return tmp_path / "home"


def chat_model(folder: Path, family: str) -> Path:
    """A model in fp32 with end tokens that only its generation settings name."""
    publish(folder, family)
    (folder / "chat_template.jinja").write_text(TEMPLATE)
    ends = [0, *range(200, 215)]
    (folder / "generation_config.json").write_text(json.dumps({"eos_token_id": ends}))
    return folder


def with_adapters(base: Path, folder: Path, **settings: Any) -> Any:
    import peft
    import transformers

    torch.manual_seed(0)
    config = peft.LoraConfig(r=4, lora_alpha=12, init_lora_weights=False, task_type="CAUSAL_LM", **settings)
    model = peft.get_peft_model(transformers.AutoModelForCausalLM.from_pretrained(base), config)
    model.save_pretrained(str(folder))
    return model.eval()


@torch.no_grad()
def reference(model: Any, base: Path) -> tuple[float, list[str]]:
    """The loss on the answers of ROWS, and the beginnings of the greedy answers."""
    import transformers

    tokenizer = transformers.AutoTokenizer.from_pretrained(base)
    losses = []
    answers = []
    for row in ROWS:
        messages = [{"role": "user", "content": row["prompt"]}, {"role": "assistant", "content": row["completion"]}]
        prompt = tokenizer.apply_chat_template(messages[:1], add_generation_prompt=True, return_tensors="pt")
        tokens = tokenizer.apply_chat_template(messages, return_tensors="pt")["input_ids"]
        start = prompt["input_ids"].shape[1]
        logits = model(input_ids=tokens).logits[0, start - 1 : -1]
        losses.append(torch.nn.functional.cross_entropy(logits, tokens[0, start:], reduction="none"))
        written = model.generate(**prompt, do_sample=False, max_new_tokens=12)[0, start:].tolist()
        text = tokenizer.decode([token for token in written if token not in model.generation_config.eos_token_id])
        answers.append(text.strip().rstrip("\N{REPLACEMENT CHARACTER}"))
    return torch.cat(losses).mean().item(), answers


@pytest.mark.parametrize(("family", "targets"), [("llama", ["q_proj", "down_proj"]), ("phi3", ["qkv_proj"])])
def test_losses_and_answers_are_those_of_transformers_and_peft(
    tmp_path: Path, home: Path, family: str, targets: list[str]
) -> None:
    import transformers

    base = chat_model(tmp_path / "base", family)
    models = (
        transformers.AutoModelForCausalLM.from_pretrained(base),
        with_adapters(base, tmp_path / "lora", target_modules=targets),
    )
    expected = [reference(model, base) for model in models]
    data = write_records(tmp_path / "test.jsonl", ROWS)
    command = "evaluate", f"--model={base}", f"--compare={tmp_path / 'lora'}", f"--data={data}", "--json"
    with trials_in_this_process():
        (scored,) = json.loads(done(*command, f"--predictions={tmp_path / 'out'}"))["data"]
        said = done("chat", ROWS[0]["prompt"], f"--model={tmp_path / 'lora'}", "--temperature=0", "--max-tokens=12")
    assert [result["loss"] for result in scored["results"]] == pytest.approx([loss for loss, _ in expected], abs=1e-5)
    rows = map(json.loads, (tmp_path / "out").read_text().splitlines())
    predictions = {(Path(row["run"]).name, row["prompt"]): row["prediction"] for row in rows}
    for name, (_, answers) in zip(("base", "lora"), expected, strict=True):
        for row, answer in zip(ROWS, answers, strict=True):
            assert predictions[name, row["prompt"]].startswith(answer)
    assert said.strip() == expected[1][1][0]
    assert not [*(home / "prepared").iterdir()], "the copy of a folder is deleted"


def test_a_model_on_the_hub_is_downloaded_once_and_adapters_find_their_base(tmp_path: Path) -> None:
    base = chat_model(tmp_path / "base", "llama")
    with_adapters(base, tmp_path / "lora", target_modules=["v_proj"])
    data = write_records(tmp_path / "test.jsonl", ROWS[:1])

    def result(model: object) -> object:
        return json.loads(done("evaluate", f"--model={model}", f"--data={data}", "--json"))["data"]

    for folder in (base, tmp_path / "lora"):
        with fake_hub(tmp_path / f"{folder.name}-cache") as hub:
            hub.files = {path.name: path.read_bytes() for path in folder.iterdir()}
            expected = result(folder)
            assert result(NAME) == expected
            hub.sent_bytes = 0
            assert result(NAME) == expected
            assert hub.sent_bytes < 2000


def test_a_model_that_cannot_be_scored_is_refused_with_the_cause(tmp_path: Path) -> None:
    base = publish(tmp_path / "base", "llama")
    data = f"--data={write_records(tmp_path / 'test.jsonl', ROWS)}"
    assert "no chat template" in refused("evaluate", f"--model={base}", data)
    assert f"llm-node generate --model {base}" in refused("chat", "Hello", f"--model={base}")
    assert "with --data" in refused("evaluate", f"--model={base}")
    assert "name the other one with --model" in refused("evaluate", f"--model={base}", f"--compare={base}/", data)
    assert "there is no folder 10m" in refused("chat", "--model=10m")
    assert "leave out one" in refused("chat", f"--model={base}", "--run=other")
    with_adapters(base, tmp_path / "dora", target_modules=["v_proj"], use_dora=True)
    assert "merge_and_unload" in refused("generate", f"--model={tmp_path / 'dora'}")
