"""The manifest: its checks, its TOML file and its canonical form. Every problem is reported in one printable line."""

import hashlib
from typing import Any, get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st
from pydantic import BaseModel

from protocol.errors import (
    UserError,
)
from protocol.run.kinds import KINDS, manifest_from_canonical
from protocol.run.manifest import UPLINK_BYTES_PER_S, Manifest, SyncSpec
from protocol.run.manifest_file import describe_fields, manifest_from_toml, manifest_to_toml
from protocol.run.sizes import exchange_plan
from tests.protocol.manifests import CANONICAL, VALID
from tests.protocol.samples import fuzz, in_stages, manifest


def problem(text: str) -> str:
    """The error message for a bad TOML file."""
    with pytest.raises(UserError) as error:
        manifest_from_toml(text)
    assert str(error.value).isprintable()
    return str(error.value)


def toml(section: str, key: str, value: str) -> str:
    """The valid TOML file with one value replaced."""
    lines = manifest_to_toml(in_stages(VALID, 2) if section == "pipeline" else VALID).splitlines()
    start = lines.index(f"[{section}]") if section else 0
    index = next(i for i in range(start, len(lines)) if lines[i].startswith(f"{key} = "))
    lines[index] = f"{key} = {value}"
    return "\n".join(lines)


@pytest.mark.parametrize(("payloads_per_round", "expected"), [(0.5, 2), (11.0, 2), (13.0, 3), (17.0, 4), (60.0, 4)])
def test_by_default_a_peer_has_two_partners_and_up_to_four_if_they_fit_into_a_quarter_of_a_round(
    payloads_per_round: float, expected: int
) -> None:
    round_s = payloads_per_round * exchange_plan(VALID).payload_bytes / UPLINK_BYTES_PER_S
    sync = SyncSpec().model_copy(update={"planned_round_s": round_s})
    assert exchange_plan(VALID.model_copy(update={"sync": sync})).num_partners == expected


@pytest.mark.slow
@fuzz
@given(
    lr=st.floats(1e-9, 1.0),
    warmup=st.integers(0, 10**6),
    partners=st.integers(0, 16) | st.sampled_from(["all", "auto"]),
    seed=st.integers(0, 2**63 - 1),
    name=st.from_regex(r"[a-z0-9_-]{1,64}", fullmatch=True),
    template=st.text(),
)
def test_a_valid_manifest_is_read_back_from_toml_and_from_its_canonical_form(
    lr: float, warmup: int, partners: int | str, seed: int, name: str, template: str
) -> None:
    original = manifest(
        name=name,
        tokenizer={"blob": "00" * 32, "chat_template": template},
        inner={"lr": lr, "sequence_tokens": 64, "step_sequences": 1, "warmup_steps": warmup},
        sync={"partners": partners},
        initial_state={"seed": seed, "sha256": "44" * 32},
    )
    assert manifest_from_toml(manifest_to_toml(original)) == original
    assert manifest_from_canonical(original.canonical()) == original
    assert (original.run_id == VALID.run_id) == (original == VALID)


def test_the_run_id_depends_on_every_value_but_not_on_the_layout_of_the_file() -> None:
    assert VALID.run_id == hashlib.sha256(CANONICAL).hexdigest()
    text = manifest_to_toml(VALID)
    without_comments = "\r\n".join(line for line in text.splitlines() if not line.startswith("#"))
    assert manifest_from_toml(without_comments).run_id == VALID.run_id
    assert manifest_from_toml(toml("initial_state", "seed", "1")).run_id != VALID.run_id


def test_a_manifest_for_local_data_needs_no_index() -> None:
    local = {"kind": "local", "heldout": "22" * 32, "heldout_tokens": 4096, "train_tokens": 0}
    original = manifest(data=local)
    assert manifest_from_toml(manifest_to_toml(original)) == original


def test_the_reference_describes_every_field() -> None:
    text = describe_fields()

    def check(model: type[BaseModel]) -> None:
        for name, field in model.model_fields.items():
            kind = (*get_args(field.annotation), field.annotation)[0]
            if issubclass(model, Manifest) and isinstance(kind, type) and issubclass(kind, BaseModel):
                assert f"**[{field.alias or name}]** {kind.__doc__}" in text
                check(kind)
            else:
                assert f"`{name}`" in text
                assert field.description, f"{model.__name__}.{name}"

    for kind in KINDS.values():
        check(kind)


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("name = ", "not valid TOML"),
        ("", "name"),
        (f"name = 'b-test'\n{manifest_to_toml(VALID)}", "not valid TOML"),
        (f"{manifest_to_toml(VALID)}\n[model]\nnum_layers = 3", "not valid TOML"),
        ("a = " + "[" * 10_000, "not valid TOML"),
        ("a = " + "9" * 10_000, "not valid TOML"),
        (f"naem = 1\n{manifest_to_toml(VALID)}", "naem: unknown key"),
        (manifest_to_toml(VALID).replace("[model]", "[model]\nnum_layer = 1"), "model.num_layer: unknown key"),
        ('"\\u001b[2J\\n\\u202e" = 1\n' + manifest_to_toml(VALID), "unknown key"),
        ("a" * 10_000 + " = 1\n" + manifest_to_toml(VALID), "aaa"),
        (toml("", "format", "1"), "create the run again with llm-node init"),
        (toml("", "format", "99"), "and must upgrade; "),
    ],
)
def test_a_bad_file_is_explained_in_one_line(text: str, reason: str) -> None:
    assert reason in problem(text)
    assert len(problem(text)) < 400


@pytest.mark.parametrize(
    ("section", "key", "value"),
    [
        ("", "name", '"Capital"'),
        ("", "name", '"../../etc/passwd"'),
        ("", "name", '"a\\n"'),
        ("", "organiser", '"somebody"'),
        ("model", "num_layers", '"2"'),
        ("model", "num_layers", "0"),
        ("model", "num_layers", "1000000000000"),
        ("model", "rope_theta", "nan"),
        ("tokenizer", "blob", '"../../../etc/passwd"'),
        ("data", "kind", '"pickle"'),
        ("data", "train_tokens", "0x" + "9" * 10_000),  # hexadecimal avoids the parser's limit on digits
        ("inner", "lr", "-0.1"),
        ("inner", "optimizer", '"sgd"'),
        ("sync", "partners", "17"),
        ("sync", "partners", '"some"'),
        ("sync", "planned_round_s", "inf"),
        ("", "kind", '"experts"'),
        ("", "kind", "[]"),
        ("pipeline", "stages", "1"),
        ("pipeline", "stages", "65"),
        ("initial_state", "seed", "-1"),
        ("initial_state", "sha256", '"33"'),
    ],
)
def test_the_error_names_the_field_with_the_bad_value(section: str, key: str, value: str) -> None:
    assert f"{section}.{key}".lstrip(".") in problem(toml(section, key, value))


@pytest.mark.parametrize(
    ("section", "key", "value", "reason"),
    [
        ("model", "num_heads", "5", "not divisible by num_heads"),
        ("model", "num_heads", "64", "must be even"),
        ("model", "num_kv_heads", "3", "not divisible by num_kv_heads"),
        ("model", "max_sequence_tokens", "32", "must not exceed model.max_sequence_tokens"),
        ("data", "heldout_tokens", "64", "must be less than data.heldout_tokens"),
        ("data", "kind", '"local"', "left out for kind local"),
        ("pipeline", "stages", "3", "more than the model's 2 layers"),
    ],
)
def test_impossible_combinations_are_explained(section: str, key: str, value: str, reason: str) -> None:
    assert reason in problem(toml(section, key, value))


LOCAL = {"data": {"kind": "local", "heldout": "22" * 32, "heldout_tokens": 4096, "train_tokens": 0}}
STAGES = {"kind": "stages", "pipeline": {"stages": 2}}


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        (LOCAL | STAGES, "could read the text from the activations"),
        ({"is_open": True, **LOCAL}, "cannot be open"),
        ({"is_open": True, **STAGES}, "cannot be open"),
    ],
)
def test_combinations_that_endanger_local_data_or_the_model_are_refused(changes: dict[str, Any], reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        manifest(**changes)
