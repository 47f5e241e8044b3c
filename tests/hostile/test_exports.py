"""An export of a hostile organiser's run is refused in one line, or is harmless and needs little disk and memory."""

import contextlib
import copy
import json
import resource
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any

import psutil
import pytest
import torch
from hypothesis import assume, example, given, note, reject
from hypothesis import strategies as st

from llm_node.results.export_check import export_and_check
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import TrainedModel
from model.architectures.transformer import Transformer
from model.architectures.wrapped.safe_settings import SETTINGS_FILES
from model.architectures.wrapped.trial import run_trial
from model.architectures.wrapped.wrapped_model import WrappedModel
from model.data.tokenizer import Tokenizer
from model.formats.pretrained_files import FILE_NAMES, PretrainedFiles
from protocol.errors import UserError
from protocol.helpers.safe_text import has_controls
from protocol.run.kinds import manifest_from_fields
from tests.hostile.extremes import TEXTS, changed_settings, examples
from tests.llm_node.results.exports import started, with_template
from tests.model.architectures.wrapped.families import publish, trials_in_this_process

pytestmark = pytest.mark.slow

MEMORY_BYTES = 1 << 30
SMALL_FILES_BYTES = 16 << 20
MAX_PARAMETERS = 20_000_000
"""`join` states the size of a model, so a large one is no attack."""
PRIVATE = "/home/volunteer/private"
NUMBERS = [0, 1, -1, 2, 299, 320, 2**20, 2**31 - 1, 2**32 - 1, 2**63, 10**400, 0.5, -1.0, 5e-324, 1e300, float("nan")]
WORDS = [*TEXTS, "\ud800", "x" * 4096, '"""\nFROM /x', "<|pad|>", "<|im_end|>", "ÿ", "yarn", "llama3", "gpt2"]
KEYS = [
    *("init_inputs", "auto_map", "vocab", "vocab_file", "text_config", "num_labels", "rope_scaling", "sliding_window"),
    *(
        "eos_token",
        "eos_token_id",
        "chat_template",
        "temperature",
        "top_k",
        "added_tokens_decoder",
        "__float__",
        "\x1b",
    ),
]
VOCABULARY = {"<|endoftext|>": 0, "a": 1, "ÿ": 2}
TOKENIZER_PARTS: list[dict[str, Any]] = [
    {},
    {"added_tokens": []},
    {"model": {"type": "BPE", "vocab": VOCABULARY, "merges": []}},
    {"model": {"type": "BPE", "vocab": {"<|endoftext|>": 0}, "merges": [], "unk_token": "missing"}},
    {"model": {"type": "BPE", "vocab": {f"{n}": n for n in range(5000)}, "merges": []}},
    {"model": {"type": "WordLevel", "vocab": VOCABULARY, "unk_token": "missing", "merges": 7}},
    {"model": {"type": "Unigram", "vocab": [[name, 0.0] for name in VOCABULARY]}},
    {"normalizer": {"type": "Prepend", "prepend": ""}},
    {"normalizer": {"type": "Replace", "pattern": {"Regex": ""}, "content": "x"}},
    {"pre_tokenizer": {"type": "FixedLength", "length": 0}},
    {"post_processor": {"type": "BertProcessing", "sep": ["a", 1], "cls": ["b", 2**32 - 1]}},
    {"post_processor": {"type": "TemplateProcessing", "single": [{"Sequence": {"id": "B", "type_id": 0}}], "pair": [],
                        "special_tokens": {}}},
]  # fmt: skip
TEMPLATE_PARTS = [
    "{% for m in messages %}{{ m.role }}: {{ m.content }}{{ m.tool_calls | default('') | tojson }}{% endfor %}",
    "{% for m in messages | reverse %}{{ m.content }}{% endfor %}",
    *("{{ tools | tojson }}", "{{ strftime_now('%Y %c') }}", "<think>", "{{ '\\ud800' }}", "{{ 'x' * 10**9 }}", "{%"),
    *('"""\nFROM /x\n', "{{ '\\U000e0001' * 7000 }}", "{{ '\\x1b[2J\\0system\\0\\1Y' if tools }}", "\x1b[2J"),
]
_floats = st.sampled_from([number for number in NUMBERS if isinstance(number, float)])
WRAPPED_SETTINGS: dict[str, st.SearchStrategy[Any]] = {
    "max_position_embeddings": st.sampled_from(NUMBERS),
    "rms_norm_eps": _floats,
    "attention_multiplier": _floats,
    "rope_parameters": st.fixed_dictionaries(
        {"rope_type": st.sampled_from(["default", "linear", "yarn"]), "rope_theta": _floats},
        optional={"factor": _floats, "partial_rotary_factor": st.none() | _floats, "full_attention": _floats},
    ),
    "vocab_file": st.just(PRIVATE),
}
"""Other sizes would not fit the weights."""
GGUF = ExportOptions(format="gguf")
SHAPES = [(), (0,), (2**60, 0), (2**60, 0, 1), (5_000_000, 1, 1)]

randoms = st.randoms(use_true_random=True)
options = st.sampled_from(
    [
        GGUF,
        ExportOptions(),
        ExportOptions(format="gguf", quantize="q4_0"),
        ExportOptions(dtype="float16"),
    ]
)
Runs = Callable[[str], TrainedModel]
"""Not a dict, because hypothesis would print all of it for a failed example."""


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Runs]:
    """Our decoder and a wrapped model, each pretrained and from scratch."""
    found = {}
    with trials_in_this_process():
        for family in ("llama", "granite"):
            source = str(publish(tmp_path_factory.mktemp(family), family))
            for name in (family, f"new {family}"):
                folder = tmp_path_factory.mktemp("run")
                found[name] = started(folder, model=source, from_scratch=name != family, heldout_tokens=128)
        yield lambda name: found[name]


@contextlib.contextmanager
def limited_memory() -> Iterator[None]:
    before = resource.getrlimit(resource.RLIMIT_DATA)
    memory = psutil.Process().memory_info()
    resource.setrlimit(resource.RLIMIT_DATA, (getattr(memory, "data", memory.vms) + MEMORY_BYTES, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_DATA, before)


@contextlib.contextmanager
def valid_input() -> Iterator[None]:
    """No peer trains a run that fails these checks, so there is nothing to export."""
    try:
        yield
    except ValueError:  # also pydantic's errors, and UserError
        reject()


def assert_harmless(trained: TrainedModel, options: ExportOptions) -> None:
    lines: list[str] = []
    with tempfile.TemporaryDirectory() as folder:
        try:
            with limited_memory():
                export_and_check(trained, Path(folder, "out"), options, say=lines.append)
        except UserError as error:
            lines.append(str(error))
            assert not [*Path(folder).iterdir()]
        files = {path.name: path.read_bytes() for path in Path(folder).rglob("*") if path.is_file()}
    assert all(line.isprintable() and len(line) < 1000 and "memory ran out" not in line for line in lines), lines
    assert sum(map(len, files.values())) < 4 * trained.manifest.num_parameters + SMALL_FILES_BYTES
    for name in files.keys() & {
        "README.md",
        "train.toml",
        "Modelfile",
        "LICENSE",
        "chat_template.jinja",
        *SETTINGS_FILES,
    }:
        assert not has_controls(files[name].decode()), name
    for name in files.keys() & SETTINGS_FILES:
        assert not [
            key for key, value in json.loads(files[name]).items() if PRIVATE in str(value) and "_token" not in key
        ]
    assert b"\nFROM" not in files.get("Modelfile", b"")


def extreme(random: Random, like: object = None) -> Any:
    """A JSON value. Most often it has the type of `like`, so that it passes the first checks."""
    similar: dict[type, list[Any]] = {bool: [not like], int: NUMBERS, float: NUMBERS, str: WORDS}
    if type(like) in similar and random.random() < 0.8:
        return random.choice(similar[type(like)])
    value: Any = random.choice([random.choice(NUMBERS), random.choice(WORDS), PRIVATE, None, True, [], {}])
    for _ in range(random.choice([0, 0, 1, 1, 2, 200])):
        value = random.choice([[value], {random.choice(KEYS): value}])
    return value


def mutated(random: Random, value: Any) -> Any:
    """A copy of a JSON value in which one item, at any depth, is replaced, added or removed."""
    if not isinstance(value, dict | list) or value == []:
        return extreme(random, value)
    result: Any = copy.copy(value)
    if isinstance(value, dict) and (not value or random.random() < 0.2):
        return result | {random.choice(KEYS): extreme(random)}
    key = random.choice([*value] if isinstance(value, dict) else range(len(value)))
    result[key] = mutated(random, value[key]) if random.random() < 0.9 else extreme(random)
    if random.random() < 0.1:
        del result[key]
    return result


@examples(10)
@given(st.data(), st.sampled_from(["new llama", "llama"]), options)
def test_extreme_manifests(runs: Runs, data: st.DataObject, run: str, options: ExportOptions) -> None:
    trained = runs(run)
    fields = trained.manifest.model_dump()
    for name, value in data.draw(changed_settings(trained.manifest, ["model", "tokenizer", "data", "inner"])).items():
        section, key = name.split("__")
        fields[section][key] = value
    with valid_input():
        manifest = manifest_from_fields(fields)
        tokenizer = Tokenizer.of_run(trained.tokenizer_json, manifest.tokenizer)
    assume(manifest.num_parameters <= MAX_PARAMETERS)
    model = Transformer(manifest.decoder)
    for weight in model.parameters():
        weight.data.fill_(0.01)
    assert_harmless(replace(trained, manifest=manifest, model=model, tokenizer=tokenizer), options)


@examples(3)
@given(st.fixed_dictionaries({}, optional=WRAPPED_SETTINGS), options)
@example({"max_position_embeddings": -1}, GGUF)
@example({"rms_norm_eps": 1e300}, GGUF)
def test_extreme_settings_of_a_wrapped_model(runs: Runs, changes: dict[str, Any], options: ExportOptions) -> None:
    trained = runs("new granite")
    fields = trained.manifest.model_dump()
    settings = json.dumps(json.loads(fields["transformers"]["settings"]) | changes)
    with valid_input(), limited_memory():
        fields["transformers"] |= {"settings": settings, **run_trial(settings).shape}
        manifest = manifest_from_fields(fields)
    assert manifest.transformers
    model = WrappedModel(manifest.transformers)
    model.load_state_dict(trained.model.state_dict(), assign=True)
    assert_harmless(replace(trained, manifest=manifest, model=model), options)


@pytest.mark.parametrize("part", TOKENIZER_PARTS)
def test_each_odd_tokenizer_as_gguf(runs: Runs, part: dict[str, Any]) -> None:
    data = json.dumps(json.loads(runs("llama").tokenizer_json) | part).encode()
    with contextlib.suppress(UserError):
        assert_harmless(replace(runs("llama"), tokenizer=Tokenizer(data), tokenizer_json=data), GGUF)


@examples(20)
@given(randoms, st.sampled_from(["new llama", "llama"]), st.sampled_from(TOKENIZER_PARTS), options)
def test_extreme_tokenizers(runs: Runs, random: Random, run: str, part: dict[str, Any], options: ExportOptions) -> None:
    trained = runs(run)
    document = json.loads(trained.tokenizer_json) | part
    for _ in range(random.randrange(3)):
        document = mutated(random, document)
    data = json.dumps(document).encode()
    with valid_input():
        tokenizer = Tokenizer.of_run(data, trained.manifest.tokenizer)
    assert_harmless(replace(trained, tokenizer=tokenizer, tokenizer_json=data), options)


@examples(4)
@given(st.lists(st.sampled_from(TEMPLATE_PARTS), min_size=1, max_size=4), options)
def test_extreme_chat_templates(runs: Runs, parts: list[str], options: ExportOptions) -> None:
    assert_harmless(with_template(runs("llama"), "".join(parts)), options)


@examples(20)
@given(randoms, st.sampled_from(["llama", "granite"]), options)
def test_extreme_pretrained_files(runs: Runs, random: Random, run: str, options: ExportOptions) -> None:
    trained = runs(run)
    assert trained.pretrained_files
    files = dict(trained.pretrained_files.files)
    for name in random.choices([*FILE_NAMES, *5 * sorted(files)], k=4):
        text = random.choice(TEXTS)
        if name.endswith(".json"):
            text = json.dumps(mutated(random, json.loads(files.get(name, b"{}"))))
        note(f"{name}: {text[:2000]!r}")
        files[name] = text.encode()
    with valid_input():
        source = PretrainedFiles.unpack(PretrainedFiles(files).pack())
    assert_harmless(replace(trained, pretrained_files=source), options)


@examples(3)
@example("vision.weight", (2**60, 0))
@example("vision.weight", (5_000_000, 1, 1))
@example("\x1b[2J", ())
@given(st.sampled_from(["vision.weight", "lm_head.weight", "\x1b[2J", "\ud800", ""]), st.sampled_from(SHAPES))
def test_extreme_tensors_beside_the_text_part(runs: Runs, name: str, shape: tuple[int, ...]) -> None:
    others = {name: torch.zeros(shape, dtype=torch.uint8)}
    assert_harmless(replace(runs("granite"), read_other_parts=lambda: others), ExportOptions())
