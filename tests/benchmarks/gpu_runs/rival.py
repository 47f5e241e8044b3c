"""Trains LoRA of rank 16 with unsloth or peft, as an expert would set them up for speed. See turns.py for its files.

Both use bf16, fused AdamW, no activation checkpointing, a loss only on the answers, and adapters on the layers that get ours.
unsloth runs in trl's trainer, without padding, and compiles its layers. peft gets batches of conversations of similar length, and
logits only for the answers. This is a script without our imports, because unsloth needs an environment of its own.
"""

import argparse
import json
import os
import random
import time
from pathlib import Path
from typing import Any, cast

WARM_UP_STEPS, STEPS_AFTER_WAITING = 12, 3
MIN_STEPS = 12
_SORTED_BATCHES = 16
_LAYERS = ["q_proj", "k_proj", "v_proj", "o_proj"]
_DENSE_LAYERS = ["gate_proj", "up_proj", "down_proj", "in_proj_qkv", "in_proj_z", "in_proj_a", "in_proj_b", "out_proj"]

type Conversation = tuple[list[int], list[int]]


class Clock:
    """Counts the steps, and ends the process when the time is over. With 0 seconds, it only notes times for whole_run.py."""

    def __init__(self, seconds: float) -> None:
        self._seconds = seconds
        self._num_steps = 0
        self._tokens: list[int] = []
        self._began_s = 0.0
        self._first_step_s = 0.0

    def begin(self) -> None:
        self._first_step_s = time.time()

    def end_step(self, num_tokens: int) -> None:
        import torch

        if not self._seconds:
            Path("steps.json").write_text(json.dumps([self._first_step_s, time.time()]))
            return
        self._num_steps += 1
        self._tokens.append(num_tokens)
        if self._num_steps == WARM_UP_STEPS:
            torch.cuda.empty_cache()
            Path("ready").touch()
            while not Path("go").exists():
                time.sleep(0.05)
            torch.cuda.reset_peak_memory_stats()
        elif self._num_steps == WARM_UP_STEPS + STEPS_AFTER_WAITING:
            torch.cuda.synchronize()
            self._tokens.clear()
            self._began_s = time.perf_counter()
        elif self._began_s and len(self._tokens) >= MIN_STEPS and time.perf_counter() > self._began_s + self._seconds:
            torch.cuda.synchronize()
            figures = {
                "tokens_per_s": round(sum(self._tokens) / (time.perf_counter() - self._began_s)),
                "tokens_per_step": round(sum(self._tokens) / len(self._tokens)),
                "steps": len(self._tokens),
                "vram_gib": round(torch.cuda.max_memory_reserved() / 2**30, 1),
            }
            Path("partial").write_text(json.dumps(figures))
            Path("partial").rename("result.json")
            os._exit(0)


def conversations(tokenizer: Any, path: Path) -> list[Conversation]:
    """The tokens of each prompt and its answer."""
    rows = [json.loads(line)["messages"] for line in path.read_text().splitlines()]
    prompts = tokenizer.apply_chat_template([row[:-1] for row in rows], tokenize=False, add_generation_prompt=True)
    texts = prompts, [row[-1]["content"] + tokenizer.eos_token for row in rows]
    return [*zip(*(tokenizer(some, add_special_tokens=False)["input_ids"] for some in texts), strict=True)]


def batch_size(data: list[Conversation], step_tokens: int) -> int:
    return round(step_tokens * len(data) / sum(len(prompt + answer) for prompt, answer in data))


def adapted_layers(model: Any) -> list[str]:
    """Experts get no adapters."""
    names = {name.rpartition(".")[2] for name, _ in model.named_modules() if ".experts" not in name}
    return [name for name in _LAYERS + _DENSE_LAYERS if name in names]


def train_with_unsloth(arguments: argparse.Namespace, clock: Clock) -> None:
    from unsloth import FastLanguageModel  # isort: skip  # it must patch the other libraries first
    import datasets
    import torch
    import transformers
    import trl

    torch.backends.cuda.enable_cudnn_sdp(False)  # it plans anew for each shape
    options = {"max_seq_length": 1024, "use_gradient_checkpointing": False}
    model, tokenizer = FastLanguageModel.from_pretrained(
        arguments.model, dtype=torch.bfloat16, load_in_4bit=arguments.bits == 4, **options
    )
    model = FastLanguageModel.get_peft_model(
        model, r=16, lora_alpha=32, target_modules=adapted_layers(model), **options
    )
    data = conversations(tokenizer, arguments.data)
    size = batch_size(data, arguments.step_tokens)
    lengths = (len(prompt + answer) for _ in range(10) for prompt, answer in data)

    class Callback(transformers.TrainerCallback):  # type: ignore[misc]
        def on_step_end(self, *unused: Any, **unused_options: Any) -> None:
            clock.end_step(sum(next(lengths) for _ in range(size)))

    class InOrder(trl.SFTTrainer):  # type: ignore[misc]
        def _get_train_sampler(self, *unused: Any) -> Any:
            return torch.utils.data.SequentialSampler(self.train_dataset)  # their order is random already

    rows = [
        {"input_ids": prompt + answer, "completion_mask": [0] * len(prompt) + [1] * len(answer)}
        for prompt, answer in data
    ]
    config = trl.SFTConfig(
        output_dir="trainer", per_device_train_batch_size=size, gradient_accumulation_steps=1, learning_rate=5e-4, bf16=True,
        optim="adamw_torch_fused", gradient_checkpointing=False, completion_only_loss=True, save_strategy="no", report_to="none",
        logging_steps=10_000, disable_tqdm=True, dataset_num_proc=1, num_train_epochs=arguments.epochs,
    )  # fmt: skip
    table = datasets.Dataset.from_list(rows)
    trainer = InOrder(model=model, processing_class=tokenizer, train_dataset=table, args=config, callbacks=[Callback()])
    print("without padding:", trainer.args.padding_free)
    clock.begin()
    trainer.train()
    model.save_pretrained_merged("export", tokenizer, save_method="merged_16bit")


def train_with_peft(arguments: argparse.Namespace, clock: Clock) -> None:
    import peft
    import torch
    import transformers
    from torch.nn.utils.rnn import pad_sequence

    torch.backends.cuda.enable_cudnn_sdp(False)  # it plans anew for each shape
    in_4_bits = transformers.BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_compute_dtype=torch.bfloat16
    )
    base = transformers.AutoModelForCausalLM.from_pretrained(
        arguments.model,
        dtype=torch.bfloat16,
        device_map="cuda",
        quantization_config=in_4_bits if arguments.bits == 4 else None,
    )
    model = peft.get_peft_model(base, peft.LoraConfig(r=16, lora_alpha=32, target_modules=adapted_layers(base))).train()
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=5e-4, weight_decay=0, fused=True)
    tokenizer = transformers.AutoTokenizer.from_pretrained(arguments.model)
    data = conversations(tokenizer, arguments.data)
    clock.begin()
    for batch in arguments.epochs * similar_lengths(data, batch_size(data, arguments.step_tokens)):
        ids = pad_sequence([torch.tensor(prompt + answer) for prompt, answer in batch], batch_first=True)
        is_trained = pad_sequence(
            [torch.arange(len(prompt + answer)) >= len(prompt) for prompt, answer in batch], batch_first=True
        )
        places = is_trained[:, 1:].flatten().nonzero()[:, 0].cuda()
        ids = ids.cuda()
        with torch.autocast("cuda", torch.bfloat16):
            hidden = base.model(ids[:, :-1], use_cache=False).last_hidden_state.flatten(0, 1)
            loss = torch.nn.functional.cross_entropy(base.lm_head(hidden[places]), ids[:, 1:].flatten()[places])
        torch.autograd.backward(loss)
        torch.nn.utils.clip_grad_norm_(trained, 1.0)
        optimizer.step()
        optimizer.zero_grad()
        clock.end_step(sum(len(prompt + answer) for prompt, answer in batch))
    cast(Any, model).merge_and_unload().save_pretrained("export")
    tokenizer.save_pretrained("export")


def similar_lengths(data: list[Conversation], size: int) -> list[list[Conversation]]:
    """Batches in a random order, each from a sorted group of batches."""
    batches = []
    for start in range(0, len(data), _SORTED_BATCHES * size):
        group = sorted(data[start : start + _SORTED_BATCHES * size], key=lambda pair: len(pair[0] + pair[1]))
        own = [group[first : first + size] for first in range(0, len(group), size)]
        batches += random.Random(start).sample(own, len(own))
    return batches


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("tool", choices=["unsloth", "peft"])
    parser.add_argument("model")
    parser.add_argument("data", type=Path)
    parser.add_argument("--bits", type=int, default=16)
    parser.add_argument("--step-tokens", type=int, required=True)
    parser.add_argument("--seconds", type=float, required=True)
    parser.add_argument("--epochs", type=int, default=1)
    arguments = parser.parse_args()
    (train_with_unsloth if arguments.tool == "unsloth" else train_with_peft)(arguments, Clock(arguments.seconds))


if __name__ == "__main__":
    main()
