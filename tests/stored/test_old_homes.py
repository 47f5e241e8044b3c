"""Homes that earlier versions have really written open whole, and give the results that they gave then."""

import json
import re
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

from bootstrap.invitation_book import opened_book
from bootstrap.restarting.run_opening import local_manifest, open_run, read_manifest
from node.checkpoints.approved import current, read_approved
from node.limits.settings import read_limits
from node.status.timeline import Timeline
from node.storage.home import Home, load_run
from node.storage.layout import HomeFile, RunFile
from node.storage.local_heldout import read_local_heldout
from node.swarm.control_file import ControlFile
from protocol.identity import Identity
from protocol.version import OLDEST_STORED_FORMAT, STORED_FORMAT
from tests.llm_node.cli.runner import done
from tests.stored.archives import FORMATS, contents, folder_of, unknown_files, unpack
from tests.stored.observing import evaluation, manifest_defaults, stored_values
from tests.stored.writing import trained_runs

each_format = pytest.mark.parametrize("number", FORMATS)


def runs_in(number: int) -> list[str]:
    return [*(f"organiser-{name}" for name in (*trained_runs(number), "script", "hospitals")), "volunteer-hospitals"]


def is_within(old: Any, new: Any) -> bool:
    """Whether `new` has all values of `old`. It may have further fields."""
    if isinstance(old, dict) and isinstance(new, dict):
        return all(name in new and is_within(value, new[name]) for name, value in old.items())
    if isinstance(old, list) and isinstance(new, list):
        return len(old) == len(new) and all(map(is_within, old, new, strict=True))
    return bool(old == new)


def test_no_format_lands_without_its_homes() -> None:
    assert {OLDEST_STORED_FORMAT, *range(26, STORED_FORMAT + 1)} <= set(FORMATS), "run `python -m tests.stored.writing`"


@each_format
def test_a_setting_that_a_manifest_leaves_out_keeps_its_value(number: int, tmp_path: Path) -> None:
    unpack(number, tmp_path)
    old = json.loads((tmp_path / "expected" / "defaults.json").read_text())
    today = manifest_defaults()
    assert {name: today.get(name, "is gone") for name in old} == old, "see protocol/run/upgrades.py"


@each_format
def test_runs_keep_their_ids_settings_training_and_records(number: int, tmp_path: Path) -> None:
    expected = unpack(number, tmp_path)
    assert sorted(expected) == sorted(runs_in(number))
    for name in runs_in(number):
        home, _, run = name.partition("-")
        manifest, folder = load_run(Home.at(tmp_path / home), run)
        found = stored_values(folder)
        if run == "script" and number <= 26:  # its checkpoint was outside the run's folder
            assert found.pop("trained_tokens") == [40]
            del expected[name]["values"]["trained_tokens"]
        assert [key for key, value in expected[name]["values"].items() if not is_within(value, found[key])] == [], name
        assert ControlFile(folder, manifest).read().has_ended == (run == "finished")
        if run == "finished":
            assert (kept := current(read_approved(folder))) is not None
            assert kept.final == ControlFile(folder, manifest).read().final is not None
            assert kept.approved.parts[0].end.is_finished == (number == 22)  # later formats have only `final`
        if run == "local":
            assert read_local_heldout(folder, manifest) is not None
    assert read_manifest(tmp_path / "run.toml").run_id == expected["organiser-hospitals"]["values"]["id"]


@each_format
def test_keys_revocations_limits_curves_and_private_text_stay(number: int, tmp_path: Path) -> None:
    expected = unpack(number, tmp_path)
    before = contents(tmp_path)
    home = Home.at(tmp_path / "organiser")
    Home.at(tmp_path / "volunteer")
    after = contents(tmp_path)
    kept = (
        r"identity\.key|limits\.toml|invitations\.json|timeline\.json|noisy_size|\.tokens|\.path|\.checkpoint|/blobs/"
    )
    assert {data for name, data in before.items() if re.search(kept, name)} <= set(after.values())
    assert read_limits(home.limits).duty == 30
    with opened_book(home.organiser_folder(), published_revocations=list) as book:
        assert book.revoked == expected["organiser-hospitals"]["values"]["revoked"] != []
    assert Timeline(folder_of(tmp_path, "organiser-finished", expected) / RunFile.TIMELINE).curve().points
    assert unknown_files(home.root) + unknown_files(tmp_path / "volunteer") == []


@each_format
def test_all_runs_are_listed_and_removing_them_leaves_nothing_of_them(number: int, tmp_path: Path) -> None:
    expected = unpack(number, tmp_path)
    at = f"--home={tmp_path / 'organiser'}"
    listed = done("runs", at)
    for name in runs_in(number)[:-1]:
        assert expected[name]["values"]["id"][:12] in listed
        done("runs", f"--remove={name.partition('-')[2]}", "--force", at)
    left = {re.sub(r"\..*", "", name) for name in contents(tmp_path / "organiser") if name != HomeFile.PREPARED_LOCK}
    assert left <= {"format", "identity", "limits", "traffic", "organiser/invitations"}


@pytest.mark.slow
@pytest.mark.parametrize(("name", "number"), [(name, number) for number in FORMATS for name in runs_in(number)])
def test_a_run_gives_the_same_weights_and_losses(number: int, name: str, tmp_path: Path) -> None:
    expected = unpack(number, tmp_path)[name]
    home, _, run = name.partition("-")
    done("export", tmp_path / "model", "--dtype=float32", "--device=cpu", f"--run={run}", f"--home={tmp_path / home}")
    weights = load_file(tmp_path / "model" / "model.safetensors")
    torch.testing.assert_close(weights, load_file(tmp_path / "expected" / name / "model.safetensors"))
    if old := expected["evaluation"]:
        new = evaluation(tmp_path / home, run)
        assert _losses(new) == pytest.approx(_losses(old), abs=0.002)


def _losses(document: dict[str, Any]) -> list[float]:
    return [document["heldout"]["loss"][model] for model in ("start", "trained")]


def test_a_new_run_from_an_old_manifest_file_gets_todays_format(tmp_path: Path) -> None:
    unpack(OLDEST_STORED_FORMAT, tmp_path)
    home = Home.at(tmp_path / "organiser")
    file = tmp_path / "run.toml"

    def format_when_served(*, is_new_run: bool) -> int:
        signed = local_manifest(home, file, Identity.load(home.identity), is_new_run=is_new_run)
        assert signed is not None
        open_run(home, signed, file, asks_peers=False)
        return signed.manifest.format

    assert format_when_served(is_new_run=False) == OLDEST_STORED_FORMAT
    file.write_text(file.read_text().replace('"hospitals"', '"clinics"'))
    assert format_when_served(is_new_run=True) == format_when_served(is_new_run=False) == STORED_FORMAT
