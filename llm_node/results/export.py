"""Exports a trained model: for `transformers`, as adapters for `peft`, or as a GGUF file for llama.cpp and Ollama.

A run that continues from a pretrained model keeps the allowed content of that model's files. For other runs, the
files are made from the manifest. Every export has a model card, and a file with the options of its run.
"""

import contextlib
import json
import os
import re
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch
from torch import nn

from bootstrap.creation.lineage import mark_of
from llm_node.results.export_folder import CHOSEN_16_BITS, OLLAMA_FILE, weights_fingerprint, write_folder
from llm_node.results.export_options import ExportOptions
from llm_node.results.model_card import Loading, model_card
from llm_node.results.trained_model import TrainedModel
from llm_node.results.training_config import training_config
from model.architectures.wrapped.experts import expert_weights
from model.architectures.wrapped.network import text_config
from model.architectures.wrapped.safe_settings import allowed_settings
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.data.reasoning import default_thinking, with_thinking_off
from model.formats.base_files import base_digest, has_base_of
from model.formats.chat_files import check_template, with_chat_format
from model.formats.generation_settings import GENERATION_FILE, decodes_greedily, with_greedy_decoding
from model.formats.gguf_architectures import gguf_architecture
from model.formats.huggingface import OTHER_MODEL, describes_decoder
from model.formats.huggingface_export import (
    built_files,
    export_huggingface,
    kept_files,
    model_settings,
)
from model.formats.merged_weights import MergedWeight, OnProgress, merged_weights
from model.formats.modelfile import GGUF_FILE, modelfile, without_template_match
from model.formats.peft_adapters import AdapterBase, export_adapters
from model.formats.pretrained_files import (
    CARD_FILE,
    LICENCE_FILES,
    MODEL_SETTINGS,
    PretrainedFiles,
    json_file,
    token_ids,
)
from model.formats.tokenizer_files import with_run_tokens
from model.formats.weights import TensorType
from model.formats.wrapped_export import auto_class, check_config, export_weights, published_layers
from node.computing.device_choice import InferenceDevice
from node.storage.home import note_export
from node.storage.origin import CONFIG_FILE
from node.swarm.control_file import ControlFile
from protocol.errors import DataError, NoGgufError, UserError
from protocol.run.manifest import HUB_NAME, Dtype, Manifest

if TYPE_CHECKING:
    from model.formats.gguf_tokenizer import GgufTokenizer


def export_model(
    trained: TrainedModel,
    folder: Path,
    options: ExportOptions,
    *,
    warn: Callable[[str], None] = lambda _: None,
    on_progress: OnProgress | None = None,
    inspect: Callable[[Path], None] = lambda _: None,
) -> list[str]:
    """Write an export, and return the names of its files. After an error, `folder` is as it was before.

    Args:
        warn: is called with a line for what was dropped from each file, and for each thing that the model may do
            differently in Ollama or peft.
        inspect: gets the temporary folder with the complete export. It rejects that by raising an error.

    Raises:
        UserError: the options do not fit the run, the folder holds another model, or it cannot be written.
    """
    manifest = trained.manifest
    if options.adapter and not manifest.inner.lora_rank:
        raise UserError(f"{manifest.name} trains the full model, not adapters; export without --adapter")
    if options.base and not manifest.is_fine_tuning:
        raise UserError(f"{manifest.name} began with random weights, so it has no base model; leave out --base")
    base = _base_for_adapters(trained, options) if options.adapter else ""
    revision = _revision(trained, options)
    if base and (doubt := _base_doubt(trained, options, base=base)):
        warn(
            f"The loss is measured with the run's frozen weights, and {doubt}. On other weights, the adapters can be much worse."
        )
    trained.tokenizer.check_fits(manifest.model.vocab_size)
    if trained.pretrained_files:
        trained = replace(trained, pretrained_files=trained.pretrained_files.allowed())
    for note in _notes(trained):
        warn(note)
    dtype = options.dtype
    precision = options.quantize or dtype

    def write(new: Path) -> None:
        if options.format == "gguf":
            with _naming_the_converter():
                for warning in _write_for_llama_cpp(new, trained, precision, on_progress):
                    warn(warning)
        elif options.adapter:
            files = _adapter_files(trained, dtype)
            identified = AdapterBase(base, revision, base_digest(manifest), manifest.initial_state.stored_bits)
            export_adapters(
                new,
                peft_layers(trained),
                base=identified,
                files=files,
                dtype=dtype,
                is_transposed=isinstance(trained.model, WrappedModel) and bool(trained.model.transposed),
            )
        else:
            _write_merged(new, trained, dtype, on_progress)
        loading = _loading(trained, options)
        card = model_card(trained, options, base=public_base(trained, options), precision=precision, loading=loading)
        (new / CARD_FILE).write_text(card + _lineage_section(trained), encoding="utf-8")
        config = training_config(manifest, trained.run_folder, base=public_base(trained, options))
        (new / CONFIG_FILE).write_text(config, encoding="utf-8")
        inspect(new)

    kind = "adapter" if options.adapter else options.format
    is_chosen = options.may_round and dtype != "float32"
    identity = f"{manifest.run_id} {kind} {CHOSEN_16_BITS if is_chosen else precision}"
    names = write_folder(folder, write, identity=identity, force=options.force, final=final_fingerprint(trained))
    if trained.run_folder:
        note_export(trained.run_folder, folder)
    return names


def _lineage_section(trained: TrainedModel) -> str:
    """The end of the model card, before its scores."""
    doubt = "\n**Held-out scores may be too good.** The model that this run began with may have been trained on those examples.\n"
    return f"\n{mark_of(trained.manifest, trained.lineage).comment()}\n" + doubt * bool(trained.lineage.doubt)


def final_fingerprint(trained: TrainedModel) -> str:
    """`ExportRecord.final` for this model."""
    has_ended = trained.run_folder and ControlFile(trained.run_folder, trained.manifest).read().has_ended
    return weights_fingerprint(trained.model.parameters()) if has_ended else ""


def _base_doubt(trained: TrainedModel, options: ExportOptions, *, base: str) -> str:
    """Why `base` may not have the weights on which the adapters were trained; empty if it has them.

    Raises:
        UserError: the folder that the run began with has other weights now.
    """
    if not os.path.isdir(base):
        is_known = (base, _revision(trained, options)) in (_claimed_base(trained.manifest), (trained.known_base, ""))
        return "" if is_known else f"{base} was not compared with them"
    if has_base_of(Path(base), trained.manifest):
        return ""
    if options.base:
        return f"{base} has other weights"
    raise UserError(
        f"{base} no longer has the weights on which {trained.manifest.name} trained its adapters; name a copy of the "
        "original model with --base, or export without --adapter"
    )


def _notes(trained: TrainedModel) -> tuple[str, ...]:
    """What was dropped from the organiser's files, or from the settings in the manifest."""
    if trained.pretrained_files:
        return trained.pretrained_files.notes
    spec = trained.manifest.transformers
    return PretrainedFiles({"config.json": spec.settings.encode()}).allowed().notes if spec else ()


def whole_settings(trained: TrainedModel, model: WrappedModel) -> dict[str, Any]:
    """The config.json of a wrapped model with all its parts, before an export sets its dtype."""
    if source := trained.pretrained_files:
        return allowed_settings(source.settings("config.json")).kept
    return dict(json.loads(model.config.settings))


def peft_layers(trained: TrainedModel) -> dict[str, nn.Module]:
    """See `published_layers`."""
    model = trained.model
    return published_layers(model, whole_settings(trained, model) if isinstance(model, WrappedModel) else {})


def _loading(trained: TrainedModel, options: ExportOptions) -> Loading:
    manifest = trained.manifest
    loading = Loading()
    if manifest.transformers and trained.pretrained_files:
        loading = Loading(auto_class=auto_class(trained.pretrained_files.settings("config.json")))
    if not options.adapter:
        return loading
    unquantized = None
    experts = set[str]()
    if needs_quantized_base(manifest):
        matrices = {
            name: layer for name, layer in peft_layers(trained).items() if layer.get_parameter("weight").ndim == 2
        }
        linear = {name: layer for name, layer in matrices.items() if not isinstance(layer, nn.Embedding)}
        unquantized = sorted(
            {"lm_head", *(name for name, layer in linear.items() if layer.weight.dtype != torch.uint8)}
        )
        quantized = (name for name, weight in expert_weights(trained.model).items() if weight.dtype == torch.uint8)
        experts = {".".join(name.split(".")[-2:]) for name in quantized}
    revision = _revision(trained, options)
    return replace(loading, revision=revision, unquantized=unquantized, quantized_experts=(*sorted(experts),))


def needs_quantized_base(manifest: Manifest) -> bool:
    """Whether the run has quantized its base model, so that a user of its adapters must do the same."""
    pretrained = manifest.initial_state.pretrained
    return bool(pretrained and pretrained.quantized_by == "init")


def _claimed_base(manifest: Manifest) -> tuple[str, str]:
    pretrained = manifest.initial_state.pretrained
    return (pretrained.name, pretrained.revision) if pretrained else ("", "")


def _revision(trained: TrainedModel, options: ExportOptions) -> str:
    """Another organiser's revision is not trusted, because anyone can add a commit to a model with a pull request."""
    name, revision = _claimed_base(trained.manifest)
    is_own = trained.known_base and options.base in ("", name)
    return options.revision or (revision if is_own else "")


def _write_merged(folder: Path, trained: TrainedModel, dtype: Dtype, on_progress: OnProgress | None) -> None:
    """Adapters are merged on the model's device. If that fails, the CPU writes the files again.

    The base is read from its checked files even if the GPU has kept it, because gaming cards do not notice flipped bits.
    """

    def write(device: torch.device) -> list[None]:
        if isinstance(trained.model, WrappedModel):
            _write_wrapped(folder, trained, trained.model, dtype, on_progress, device=device)
        else:
            weights = merged_weights(trained.model, device)
            files = _files(trained, dtype)
            export_huggingface(folder, weights=weights, files=files, dtype=dtype, on_progress=on_progress)
        return []

    name = trained.device if trained.manifest.inner.lora_rank else "cpu"
    list(InferenceDevice(name, must_finish=True).stream(write))


def _write_wrapped(
    folder: Path,
    trained: TrainedModel,
    model: WrappedModel,
    dtype: Dtype,
    on_progress: OnProgress | None,
    *,
    device: torch.device,
) -> None:
    files = _files(trained, dtype)
    if not trained.manifest.is_fine_tuning:  # other programs choose their code by this name
        settings = json.loads(files["config.json"]) | {"architectures": [type(model.network).__name__]}
        files["config.json"] = json_file(settings)
    export_weights(
        folder,
        model,
        settings=whole_settings(trained, model),
        others=trained.read_other_parts(),
        dtype=dtype,
        on_progress=on_progress,
        device=device,
    )
    for name, data in files.items():
        (folder / name).write_bytes(data)


def public_base(trained: TrainedModel, options: ExportOptions) -> str:
    """The name on the Hub of the model that the run began with; empty if it has none."""
    if options.base:
        return options.base if re.fullmatch(HUB_NAME, options.base) and not os.path.isdir(options.base) else ""
    return _claimed_base(trained.manifest)[0]


def _base_for_adapters(trained: TrainedModel, options: ExportOptions) -> str:
    """Where `peft` finds the base model: on the Hub, or in a folder of this machine.

    `peft` downloads and loads that model without asking. So the name in another organiser's manifest is only suggested.
    """
    base = options.base or trained.known_base
    if os.path.isdir(base):
        return os.path.abspath(base)
    if re.fullmatch(HUB_NAME, base):
        return base
    if options.base:
        raise UserError(f"--base {options.base} is neither a folder nor a name like OWNER/MODEL; check its spelling")
    name, revision = _claimed_base(trained.manifest)
    if name:
        raise UserError(
            f"the organiser says that {trained.manifest.name} began with {name}, which peft would download and load; "
            f"if you trust that model, and its main branch has this commit, add --base {name}{revision and '@'}{revision}"
        )
    raise UserError(
        f"{trained.manifest.name} began with a model in a folder that is not known here; give its folder or its "
        "name on the Hub with --base, or export without --adapter"
    )


def _files(trained: TrainedModel, dtype: Dtype, *, has_config: bool = True) -> dict[str, bytes]:
    """The files beside the weights. See `with_run_tokens` for `has_config`."""
    manifest = trained.manifest
    tokenizer = trained.tokenizer
    template = manifest.tokenizer.chat_template
    if source := trained.pretrained_files:
        if isinstance(trained.model, WrappedModel):  # before `transformers` reads it beside the tokenizer
            check_config(trained.model, whole_settings(trained, trained.model))
        elif not describes_decoder(source.settings("config.json"), manifest.decoder):
            raise DataError(OTHER_MODEL)
        files = with_chat_format(kept_files(source, tokenizer=tokenizer, dtype=dtype), tokenizer, template)
        files = with_run_tokens(files, tokenizer, vocab_size=manifest.model.vocab_size, has_config=has_config)
    else:
        end = manifest.tokenizer.end_of_text
        files = built_files(
            manifest.model, tokenizer=trained.tokenizer_json, end_of_text=end, chat_template=template, dtype=dtype
        )
        files = with_chat_format(files, tokenizer, template)
    if not decodes_greedily(manifest):
        return files
    return with_greedy_decoding(files, end_ids=trained.end_ids, context_tokens=manifest.model.max_sequence_tokens)


def _adapter_files(trained: TrainedModel, dtype: Dtype) -> dict[str, bytes]:
    """The model's settings come from the base. Only greedy decoding is added, which the code in the card loads."""
    left_out = {*MODEL_SETTINGS} - ({GENERATION_FILE} if decodes_greedily(trained.manifest) else set())
    return {name: data for name, data in _files(trained, dtype, has_config=False).items() if name not in left_out}


@contextlib.contextmanager
def _naming_the_converter() -> Iterator[None]:
    try:
        yield
    except NoGgufError as error:
        raise UserError(
            f"{error}; run `llm-node export FOLDER`, then llama.cpp's converter: "
            "`python convert_hf_to_gguf.py FOLDER --outfile model.gguf`"
        ) from None


def gguf_contents(trained: TrainedModel) -> tuple[dict[str, Any], dict[str, MergedWeight]]:
    """The `settings` and `weights` of `write_gguf`."""
    if isinstance(model := trained.model, WrappedModel):
        # This configuration also has the defaults of the settings that the manifest leaves out.
        saved = model.network.state_dict().keys()
        buffers = {name: MergedWeight(buffer) for name, buffer in model.network.named_buffers() if name in saved}
        return text_config(model.network.config).to_dict(), merged_weights(model.network) | buffers
    return model_settings(trained.manifest.model), merged_weights(model)


def why_no_gguf(trained: TrainedModel) -> str:
    """Why this model cannot be exported as GGUF; empty if it can."""
    try:
        _gguf_tokenizer(trained)
    except NoGgufError as error:
        return str(error)
    return ""


def _gguf_tokenizer(trained: TrainedModel) -> GgufTokenizer:
    """Raises NoGgufError if the model or its tokenizer cannot be written."""
    from model.formats.gguf_export import check_writable  # other formats do not need the package gguf
    from model.formats.gguf_tokenizer import GgufTokenizer

    check_writable(*gguf_contents(trained))  # an unknown family is a better reason than its tokenizer
    manifest = trained.manifest
    source = trained.pretrained_files
    begin_id = next(iter(token_ids("bos_token_id", source.settings("config.json"))), None) if source else None
    return GgufTokenizer(
        trained.tokenizer_json,
        end_of_text=manifest.tokenizer.end_of_text,
        vocab_size=manifest.model.vocab_size,
        end_ids=trained.end_ids,
        begin_id=begin_id if type(begin_id) is int and 0 <= begin_id < manifest.model.vocab_size else None,
    )


def _write_for_llama_cpp(
    folder: Path, trained: TrainedModel, precision: TensorType, on_progress: OnProgress | None
) -> list[str]:
    """Returns the warnings about Ollama."""
    from model.formats.gguf_export import write_gguf

    manifest = trained.manifest
    source = trained.pretrained_files
    if template := manifest.tokenizer.chat_template:
        check_template(template)
    if default_thinking(template) is False:  # llama.cpp would turn it on, unless a user turns it off
        template = with_thinking_off(template)
    tokenizer = _gguf_tokenizer(trained)
    settings, weights = gguf_contents(trained)
    generation = source.settings(GENERATION_FILE) if source else {}
    text, warnings = modelfile(
        template,
        architecture=gguf_architecture(settings).name,
        added_begin=tokenizer.tokens[tokenizer.begin_id] if tokenizer.adds_begin else "",
        stops=[tokenizer.tokens[number] for number in tokenizer.end_ids],
        generation={"temperature": 0} if decodes_greedily(manifest) else generation,
        sequence_tokens=manifest.inner.sequence_tokens,
    )
    (folder / OLLAMA_FILE).write_text(text, encoding="utf-8")
    for name, data in source.files.items() if source else ():
        if name in LICENCE_FILES:
            (folder / name).write_bytes(data)
    write_gguf(
        folder / GGUF_FILE,
        settings=settings,
        weights=weights,
        tokenizer=tokenizer,
        precision=precision,
        texts={"general.name": manifest.name, "tokenizer.chat_template": without_template_match(template)},
        on_progress=on_progress,
    )
    return warnings
