"""Each kind of run has its own sections, and no others."""

import pytest
import tomlkit

from protocol.errors import UserError
from protocol.run.kinds import CustomManifest, manifest_from_canonical
from protocol.run.manifest import CustomSpec, InitialStateSpec, Manifest
from protocol.run.manifest_file import manifest_from_toml, manifest_to_toml
from tests.protocol.manifests import VALID
from tests.protocol.samples import in_stages

STAGED = in_stages(VALID, 2)
CUSTOM = CustomManifest(
    kind="custom",
    name="digits",
    organiser=VALID.organiser,
    custom=CustomSpec(num_values=4),
    initial_state=InitialStateSpec(files=["33" * 32]),
)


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
