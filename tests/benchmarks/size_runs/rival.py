"""LoRA with transformers and peft: `python -m tests.benchmarks.size_runs.rival VARIANT MODEL TABLE FOLDER`.

    qlora       their settings for little memory: NF4 with double quantization, and activation checkpointing
    experts     for a mixture of experts, whose experts bitsandbytes cannot quantize: no quantization and no checkpointing

It computes in fp32 or bf16, whichever is faster on this CPU. It measures no held-out loss, and writes only the adapters.
The last line is a JSON object. For a mixture of experts, that has the accuracy on new requests.
"""

import csv
import json
import sys
import timeit
from pathlib import Path
from typing import Any

import torch
from datasets import Dataset
from peft import LoraConfig
from transformers import AutoModelForCausalLM, BitsAndBytesConfig
from trl import SFTConfig, SFTTrainer

from tests.benchmarks.delivery_runs.tasks import TABLE_QUESTIONS

_ATTENTION = ["q_proj", "k_proj", "v_proj", "o_proj"]
_MAX_ANSWER_TOKENS = 8
_PRECISIONS = {torch.float32: "fp32", torch.bfloat16: "bf16"}


def main(variant: str, model: str, table: str, folder: str) -> None:
    """Train for one epoch on the two columns of the table."""
    _, *rows = csv.reader(Path(table).read_text().splitlines())
    examples = [
        {"prompt": [{"role": "user", "content": request}], "completion": [{"role": "assistant", "content": category}]}
        for request, category in rows
    ]
    is_qlora = variant == "qlora"
    dtype = min(_PRECISIONS, key=_matmul_s)
    in_4_bits = BitsAndBytesConfig(
        load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True, bnb_4bit_compute_dtype=dtype
    )
    trainer = SFTTrainer(
        AutoModelForCausalLM.from_pretrained(
            model, dtype=dtype, quantization_config=in_4_bits if is_qlora else None, device_map="cpu"
        ),
        args=SFTConfig(
            output_dir=folder,
            num_train_epochs=1,
            per_device_train_batch_size=4,
            learning_rate=2e-4 if is_qlora else 1e-3,
            bf16=dtype is torch.bfloat16,
            activation_checkpointing=is_qlora,
            use_cpu=True,
            save_strategy="no",
            report_to="none",
            disable_tqdm=True,
        ),
        train_dataset=Dataset.from_list(examples),
        peft_config=LoraConfig(
            r=16,
            lora_alpha=32,
            target_modules="all-linear" if is_qlora else _ATTENTION,
            task_type="CAUSAL_LM",
        ),
    )
    adapters = [parameter for parameter in trainer.model.parameters() if parameter.requires_grad]
    for adapter in adapters:
        adapter.data = adapter.data.float()  # trl gives the adapters of a quantized model bf16
    seconds = trainer.train().metrics["train_runtime"]
    trainer.save_model(folder)
    figures = {
        "tokens_per_s": round(sum(map(len, trainer.train_dataset["input_ids"])) / seconds, 1),
        "adapter_parameters": sum(adapter.numel() for adapter in adapters),
        "precision": _PRECISIONS[dtype],
    }
    if not is_qlora:
        figures["accuracy"] = _accuracy(trainer.model.merge_and_unload().eval(), trainer.processing_class)
    print(json.dumps(figures))


def _matmul_s(dtype: torch.dtype) -> float:
    """The time of a matmul that is about as large as those of one batch."""
    inputs, weight = torch.randn(160, 2048, dtype=dtype), torch.randn(2048, 2048, dtype=dtype)
    return min(timeit.repeat(lambda: inputs @ weight.T, number=1, repeat=5))


def _accuracy(model: Any, tokenizer: Any) -> float:
    """In small batches, so that this needs less memory than training."""
    tokenizer.padding_side = "left"
    questions = [*TABLE_QUESTIONS]
    answers = []
    for start in range(0, len(questions), 4):
        chats = [[{"role": "user", "content": question}] for question in questions[start : start + 4]]
        inputs = tokenizer.apply_chat_template(chats, add_generation_prompt=True, padding=True, return_tensors="pt")
        tokens = model.generate(**inputs, max_new_tokens=_MAX_ANSWER_TOKENS, do_sample=False, use_cache=True)
        answers += tokenizer.batch_decode(tokens[:, inputs["input_ids"].shape[1] :], skip_special_tokens=True)
    num_correct = sum(is_correct(answer) for answer, is_correct in zip(answers, TABLE_QUESTIONS.values(), strict=True))
    return round(num_correct / len(questions), 3)


if __name__ == "__main__":
    main(*sys.argv[1:])
