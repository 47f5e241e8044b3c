"""The README.md of an export: the model, its data, its training, and how to use it.

The card says only what this home knows, and says which figures are reports of peers, because those cannot be checked. It
names no peer and no path of this machine. export_check.py appends the loss of the written files.
"""

import contextlib
import json
from dataclasses import dataclass
from pathlib import Path

from llm_node.results.export_folder import OLLAMA_FILE
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import TrainedModel
from llm_node.results.training_config import repeat_command
from llm_node.results.training_settings import training_settings
from model.data.system_prompt import default_prompt
from model.formats.generation_settings import decodes_greedily, sampling_arguments
from model.formats.modelfile import GGUF_FILE, MIN_OLLAMA_VERSION
from node.data.data_blobs import current_plan
from node.status.credit import CreditSums, stored_history
from node.storage.home import blobs_of
from node.storage.origin import CONFIG_FILE
from node.swarm.control_file import ControlFile
from protocol.errors import UserError
from protocol.helpers.safe_text import printable, without_controls
from protocol.run.control import Control
from protocol.run.manifest import DataSpec, Manifest
from protocol.run.records import TrainerRecord
from protocol.run.run_facts import RunFacts

_STANDINGS = {
    "Trusted": "The organiser invited them; they were not audited.",
    "Verified": "They passed their last audit, which tested a sample of their training.",
    "Other": "They were not audited, failed their last audit, or were found harmful.",
}
_NO_FLOAT32_IN_VLLM = "qwen3_5", "qwen3_next", "qwen4_exp", "olmo_hybrid"
"""How the names of these families begin. vLLM's kernel for their gated delta rule refuses float32."""
_NO_FLOAT16_IN_VLLM = "gemma2", "gemma3", "gemma3_text", "glm4"
"""vLLM refuses float16 for these families, because it is numerically unstable there."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Loading:
    """How `transformers` loads a model. All fields but the first describe the base model of adapters.

    Attributes:
        revision: its commit on the Hub; empty if that is unknown.
        unquantized: if it must be quantized to 4 bits, the layers that stay as they are.
        quantized_experts: the last parts of the names of the experts that must be quantized too.
    """

    auto_class: str = "AutoModelForCausalLM"
    revision: str = ""
    unquantized: list[str] | None = None
    quantized_experts: tuple[str, ...] = ()


def model_card(trained: TrainedModel, options: ExportOptions, *, base: str, precision: str, loading: Loading) -> str:
    """The card as Markdown, with the Hub's metadata at its top.

    Args:
        base: the name on the Hub of the model that the run began with; empty if it has none.
    """
    manifest = trained.manifest
    sections = [
        _metadata(manifest, options, base=base),
        f"# {manifest.name}",
        _introduction(manifest, base=base, precision=precision),
        "## Data",
        _amended_data(trained) or _data(manifest.data),
        "## Training",
        "\n".join(f"- {fact}" for fact in _training(trained)),
        *_settings(trained, base=base),
        "## How to use it",
        _usage(manifest, options, base=base, loading=loading),
        *_serving_advice(manifest, options, precision=precision),
        *_decoding(trained, options),
        *_system_prompt(trained),
    ]
    return "\n\n".join(sections) + "\n"


def _metadata(manifest: Manifest, options: ExportOptions, *, base: str) -> str:
    pretrained = manifest.initial_state.pretrained
    if pretrained and not options.adapter:  # adapters do not fit the ancestor
        base = base or pretrained.ancestor
    library = "gguf" if options.format == "gguf" else "peft" if options.adapter else "transformers"
    fields = {
        "library_name": library,
        "pipeline_tag": "text-generation",
        "tags": ["llm-node", "dpo"] if manifest.dpo_beta else ["llm-node"],
        "license": pretrained.licence if pretrained else "",
        "base_model": base,
        "base_model_relation": base and ("adapter" if options.adapter else "finetune"),
    }
    return "\n".join(["---", *(f"{key}: {json.dumps(value)}" for key, value in fields.items() if value), "---"])


def _introduction(manifest: Manifest, *, base: str, precision: str) -> str:
    model = manifest.model
    origin = "It began with random weights."
    if manifest.is_fine_tuning:
        source = f"[{base}](https://huggingface.co/{base})" if base else "a model that the organiser provided"
        if not base and (pretrained := manifest.initial_state.pretrained) and pretrained.ancestor:
            source = f"a model that was made from [{pretrained.ancestor}](https://huggingface.co/{pretrained.ancestor})"
        origin = f"It is a fine-tune of {source}, whose licence applies."
    if manifest.inner.lora_rank:
        origin += f" Only LoRA adapters of rank {manifest.inner.lora_rank} were trained."
    if manifest.dpo_beta:
        origin += f" They learnt from pairs of a chosen and a rejected answer, with DPO and β = {manifest.dpo_beta:g}."
    if manifest.initial_state.stored_bits == 4:
        origin += " They were trained on frozen weights in 4 bits, and fit only those weights."
    length = f"{'at least ' * manifest.has_local_data}{manifest.sequence_tokens:,}"
    return (
        f"A {model.family} model with {model.num_parameters:,} parameters, trained peer to peer with llm-node and "
        f"stored in {precision}. {origin} The training sequences had {length} tokens."
    )


def _amended_data(trained: TrainedModel) -> str:
    """Empty if the run has only the data of its manifest."""
    if (folder := trained.run_folder) is None or (control := ControlFile(folder, trained.manifest).read()).data is None:
        return ""
    try:
        datasets = current_plan(trained.manifest, control, blobs_of(folder)).datasets
    except UserError:
        return f"{_data(trained.manifest.data)}\n\nThe organiser changed the data during the run."
    lines = [_source_line(dataset.name, dataset.num_tokens) for dataset in datasets]
    return "\n".join(["Data that the organiser chose, of which some was added during the run.", "", *lines])


def _data(data: DataSpec) -> str:
    if data.kind == "local":
        return "Each volunteer trained on local data, which was not shared."
    what = "the source code of Python's standard library" if data.kind == "stdlib" else "data that the organiser chose"
    sources = [_source_line(source.name, source.train_tokens) for source in data.trained_sources]
    return "\n".join([f"{data.train_tokens:,} tokens of {what}.", "", *sources]).strip()


def _source_line(name: str, num_tokens: int) -> str:
    """The name is shown as code, so that it cannot add links or images."""
    return f"- `{printable(name).replace('`', ' ')}`: {num_tokens:,} tokens"


def _settings(trained: TrainedModel, *, base: str) -> list[str]:
    manifest = trained.manifest
    rows = [f"| {name} | {value} |" for name, value in training_settings(manifest).items()]
    return [
        "## Settings",
        "The run began with these settings. In a swarm, the batch size and the learning rate follow its size.",
        "\n".join(["| setting | value |", "|---|---|", *rows]),
        f"The file {CONFIG_FILE} has the options of the run, without folders, row filters and later amendments. To repeat it:",
        f"    {repeat_command(manifest, trained.run_folder, base=base)}",
    ]


def _training(trained: TrainedModel) -> list[str]:
    facts = [f"These are the weights after round {trained.round} of run `{trained.manifest.run_id}`."]
    if trained.own_tokens:
        facts.append(f"The peer that exported this model trained on {trained.own_tokens:,} tokens itself.")
    if trained.run_folder:
        with contextlib.suppress(UserError):  # this home has no usable history
            facts += _credit_lines(trained.manifest, trained.run_folder)
    return facts


def _credit_lines(manifest: Manifest, folder: Path) -> list[str]:
    """The figures are those of the status page."""
    facts = RunFacts.of_stored(manifest, ControlFile(folder, manifest).read())
    store = stored_history(folder, facts)
    credit = CreditSums(store, facts)
    records = [seen.record for seen in credit.machines.values() if seen.record.tokens]
    if not records:
        return []
    totals = credit.totals()
    lines = [
        f"Peers that claim to have trained: {len(records):,}. Together they claim {totals.claimed_tokens:,} tokens, "
        f"up to round {max(record.round for record in records)}."
    ]
    if totals.tokens < totals.claimed_tokens:
        lines.append(f"Of these, {totals.tokens:,} tokens are of trusted peers, or were counted after an audit.")
    verified = {seen.record.peer for seen in store.latest.values() if seen.was_verified}
    return lines + _claims_by_standing(records, verified=verified)


def _claims_by_standing(records: list[TrainerRecord], *, verified: set[str]) -> list[str]:
    groups: dict[str, list[int]] = {name: [] for name in _STANDINGS}
    for record in records:
        standing = "Trusted" if record.is_trusted else "Verified" if record.peer in verified else "Other"
        groups[standing].append(record.tokens)
    return [
        f"{name} peers: {len(tokens):,}, which claim {sum(tokens):,} tokens. {_STANDINGS[name]}"
        for name, tokens in groups.items()
        if tokens
    ]


def _system_prompt(trained: TrainedModel) -> list[str]:
    """The prompt is indented as code, so that it cannot add links or images."""
    manifest = trained.manifest
    if not (prompt := default_prompt(manifest.tokenizer.chat_template).strip()):
        return []
    control = ControlFile(trained.run_folder, manifest).read() if trained.run_folder else Control.initial(manifest)
    if control.withholds_data(manifest):
        return ["## System prompt", "The chat template has a default system prompt, which is not shown here."]
    return [
        "## System prompt",
        "The model was trained with this system prompt. Its chat template adds it to every conversation that has none.",
        "\n".join(f"    {without_controls(line)}" for line in prompt.splitlines()),
    ]


def _usage(manifest: Manifest, options: ExportOptions, *, base: str, loading: Loading) -> str:
    can_chat = bool(manifest.tokenizer.chat_template)
    if options.format == "gguf":
        prompt = "" if can_chat else ' "Once upon a time"'
        llama = f"llama-cli -m {GGUF_FILE}" if can_chat else f"llama-completion -m {GGUF_FILE} -n 50 -p{prompt}"
        llama += " --temp 0" * decodes_greedily(manifest)
        name = manifest.name.strip("-_") or "model"
        return (
            f"In this folder, with Ollama {MIN_OLLAMA_VERSION} or later:\n\n```sh\n"
            f"ollama create {name} -f {OLLAMA_FILE}\nollama run {name}{prompt}\n"
            f"```\n\nOr with llama.cpp:\n\n```sh\n{llama}\n```"
        )
    model = (
        _adapter_code(base, loading, is_greedy=decodes_greedily(manifest))
        if options.adapter
        else f"model = transformers.{loading.auto_class}.from_pretrained(path)"
    )
    inputs = 'inputs = tokenizer("Once upon a time", return_tensors="pt")'
    if can_chat:
        inputs = (
            'messages = [{"role": "user", "content": "Hello!"}]\n'
            "inputs = tokenizer.apply_chat_template(messages, add_generation_prompt=True, return_dict=True, "
            'return_tensors="pt")'
        )
    limit = "" if decodes_greedily(manifest) else ", max_new_tokens=40"
    return f"""```python
import {"bitsandbytes, " * bool(loading.quantized_experts)}{"peft, " * options.adapter}transformers

path = "."  # this folder, or the model's name on the Hub
tokenizer = transformers.AutoTokenizer.from_pretrained(path)
{model}
{inputs}
print(tokenizer.decode(model.generate(**inputs.to(model.device){limit})[0]))
```"""


def _serving_advice(manifest: Manifest, options: ExportOptions, *, precision: str) -> list[str]:
    if not manifest.is_fine_tuning or precision != "float32" or options.adapter or options.format == "gguf":
        return []
    family = manifest.model.family
    serving = (
        "vLLM rounds them by default, so name the dtype, as in `vllm serve . --dtype float32`. If that needs too much "
        "memory, try float16, which rounds eight times more finely than bfloat16, and check the answers."
    )
    if family in _NO_FLOAT16_IN_VLLM:
        serving = (
            "vLLM rounds them by default, so name the dtype, as in `vllm serve . --dtype float32`. Its only other dtype "
            "for this family is bfloat16."
        )
    elif family.startswith(_NO_FLOAT32_IN_VLLM):
        serving = (
            "vLLM runs this family only in 16 bits. Use `vllm serve . --dtype float16`, which rounds eight times more "
            "finely than its default, and check the answers."
        )
    return [
        "**Load these weights in float32.** A short fine-tune changes them so little that rounding to bfloat16 can erase it. "
        + serving
    ]


def _decoding(trained: TrainedModel, options: ExportOptions) -> list[str]:
    if not decodes_greedily(trained.manifest):
        return []
    text = "llm-node measures accuracy with greedy decoding, and sampling gets fewer answers right. "
    if options.format == "gguf":
        return ["## Decoding", text + "So the Modelfile and the command above set the temperature to 0."]
    text += "So generation_config.json turns sampling off. vLLM ignores that setting; give it a `temperature` of 0."
    if options.adapter:
        text += " `peft` does not read that file, so the code above loads it."
    if sampling := sampling_arguments(trained.pretrained_files) if trained.pretrained_files else {}:
        arguments = ", ".join(f"{key}={value}" for key, value in sampling.items())
        text += f" For more varied text, give `generate` the base model's settings: `{arguments}`."
    return ["## Decoding", text]


def _adapter_code(base: str, loading: Loading, *, is_greedy: bool) -> str:
    """Loads the weights on which the adapters were trained. A folder's path is private, so it is read from the settings."""
    arguments = [json.dumps(base) if base else "peft.PeftConfig.from_pretrained(path).base_model_name_or_path"]
    if loading.revision:
        arguments.append(f'revision="{loading.revision}"')
    arguments.append('dtype="float32"')
    if loading.unquantized is not None:
        arguments.append(
            "quantization_config=transformers.BitsAndBytesConfig(\n"
            f'        load_in_4bit=True, bnb_4bit_quant_type="nf4", llm_int8_skip_modules={json.dumps(loading.unquantized)}\n'
            "    )"
        )
    lines = "".join(f"    {argument},\n" for argument in arguments)
    code = f"base = transformers.{loading.auto_class}.from_pretrained(\n{lines})\n"
    if loading.quantized_experts:
        code += (
            "# Round the experts to their 4-bit values. transformers still stores them in float32.\n"
            "for name, weight in base.named_parameters():\n"
            f"    if name.endswith({loading.quantized_experts!r}):\n"
            '        quantized = bitsandbytes.functional.quantize_4bit(weight.data.view(-1, 64), blocksize=64, quant_type="nf4")\n'
            "        weight.data = bitsandbytes.functional.dequantize_4bit(*quantized).view_as(weight)\n"
        )
    if is_greedy:
        code += "base.generation_config = transformers.GenerationConfig.from_pretrained(path)\n"
    return code + "model = peft.PeftModel.from_pretrained(base, path)"
