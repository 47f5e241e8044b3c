"""Each kind of run has its own sections, and no others."""

import pytest
import tomlkit

from protocol.errors import UserError
from protocol.run.kinds import manifest_from_canonical
from protocol.run.manifest import Manifest
from protocol.run.manifest_file import manifest_from_toml, manifest_to_toml
from tests.protocol.manifests import CUSTOM, VALID
from tests.protocol.samples import in_stages

STAGED = in_stages(VALID, 2)


@pytest.mark.parametrize("manifest", [VALID, STAGED, CUSTOM])
def test_each_kind_is_read_back_from_toml_and_from_its_canonical_form(manifest: Manifest) -> None:
    assert manifest_from_toml(manifest_to_toml(manifest)) == manifest_from_canonical(manifest.canonical()) == manifest


@pytest.mark.parametrize(
    ("manifest", "section"),
    [(VALID, "pipeline"), (VALID, "custom"), (STAGED, "transformers"), (CUSTOM, "pipeline"), (CUSTOM, "inner")],
)
def test_a_section_of_another_kind_is_refused(manifest: Manifest, section: str) -> None:
    with pytest.raises(UserError, match=f"^manifest: {section}: unknown key"):
        manifest_from_toml(f"{manifest_to_toml(manifest)}\n[{section}]")


@pytest.mark.parametrize(
    ("manifest", "section"),
    [(VALID, "model"), (VALID, "data"), (STAGED, "model"), (STAGED, "pipeline"), (CUSTOM, "custom")],
)
def test_a_missing_section_is_named(manifest: Manifest, section: str) -> None:
    fields = manifest.model_dump(exclude_none=True)
    del fields[section]
    with pytest.raises(UserError, match=f"{section}.* missing; add it"):
        manifest_from_toml(tomlkit.dumps(fields))


@pytest.mark.parametrize("section", ["model", "tokenizer", "data", "inner"])
def test_code_that_needs_a_language_model_tells_the_user_of_a_custom_run_what_to_do(section: str) -> None:
    with pytest.raises(UserError, match="in the organiser's script"):
        getattr(CUSTOM, section)


BLOB = "33" * 32
WRAPPED = {
    "family": "gpt2",
    "version": "5.0",
    "settings": "{}",
    "layout": BLOB,
    "vocab_size": 512,
    "hidden_size": 64,
    "num_layers": 2,
    "max_sequence_tokens": 128,
    "num_parameters": 1000,
    "num_active_parameters": 1,
    "linear_widths": 0,
}
PRETRAINED = {"dtype": "bfloat16", "blob": BLOB}


@pytest.mark.parametrize(
    ("manifest", "sections", "reason"),
    [
        (VALID, {"initial_state": {"files": [BLOB]}}, "one per layer"),
        (VALID, {"initial_state": {"seed": 1}}, "give either"),
        (VALID, {"initial_state": {"sha256": BLOB, "pretrained": PRETRAINED}}, "needs initial_state.files"),
        (VALID, {"model": VALID.model.model_dump(exclude_none=True) | {"sliding_window": 32}}, "only for the family"),
        (VALID, {"sync": {"outer": 1}}, "sync.outer"),
        (VALID, {"transformers": WRAPPED}, "excludes"),
        (VALID, {"transformers": WRAPPED, "model": None}, "must have the buffers"),
        (
            VALID,
            {
                "transformers": WRAPPED,
                "model": None,
                "initial_state": {"files": [BLOB] * 3, "pretrained": PRETRAINED},
                "inner": VALID.inner.model_dump(exclude_none=True) | {"lora_rank": 2},
            },
            "no linear layers",
        ),
        (CUSTOM, {"initial_state": {"files": [BLOB] * 2}}, "needs one file"),
    ],
)
def test_sections_that_do_not_fit_the_model_are_refused(
    manifest: Manifest, sections: dict[str, object], reason: str
) -> None:
    fields = manifest.model_dump(exclude_none=True) | sections
    with pytest.raises(UserError, match=reason):
        manifest_from_toml(tomlkit.dumps({key: value for key, value in fields.items() if value is not None}))
