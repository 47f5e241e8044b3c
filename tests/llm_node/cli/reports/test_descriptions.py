"""The lines that `join` prints at the beginning and at the end."""

import re

import pytest

from llm_node.cli.reports.descriptions import run_lines, summary_lines
from node.units import count
from protocol.run.amendments import DataChange, DataNote, LengthChange
from protocol.run.control import Control
from protocol.run.round_times import PaceChange
from protocol.run.work_units import WorkUnits
from tests.node.peer.samples import summary
from tests.node.runs import Run, changed


def test_the_description_of_a_run(run: Run) -> None:
    manifest = run[0].manifest
    lines = run_lines(manifest)
    assert len(lines) == 6
    assert all(len(line) <= 80 for line in lines)
    assert lines[0] == f"Run tiny, signed by {manifest.organiser}"
    tokens = count(manifest.data.train_tokens)  # depends on the version of Python, whose sources are the text
    assert lines[1] == f"Model: 18.9k parameters, 1 layer, width 32; data: {tokens} tokens (files)"
    assert lines[2] == "Length: 18 s of training (6 rounds)"
    assert lines[3] == f"Rounds of 3 s; up to 4 partners each; run id {manifest.run_id[:8]}…"
    assert lines[4].startswith("Traffic: up to ")
    assert re.fullmatch(r"Download at the start: about 1\d\d kB; disk space: up to 3[56]\d MB", lines[5])
    signed, _ = changed(run, model__num_layers=4, pipeline__stages=4, pipeline__skip_ratio=0.25)
    assert run_lines(signed.manifest)[4] == "Split into 4 stages; a machine can hold several"
    assert "per partner" not in " ".join(run_lines(signed.manifest))


@pytest.mark.parametrize(
    ("partners", "total"), [(0, "10.1 GB"), (1, "10.4 GB"), ("auto", "11.2 GB"), ("all", "14.6 GB")]
)
def test_the_traffic_per_day_is_given_for_every_number_of_partners(run: Run, partners: int | str, total: str) -> None:
    signed, _ = changed(run, sync__partners=partners, sync__total_rounds=0)
    assert run_lines(signed.manifest)[4].startswith(f"Traffic: up to {total} a day each way")


def test_a_short_run_states_the_traffic_of_the_whole_run(run: Run) -> None:
    """It is that of a day, 11.2 GB, in proportion."""
    hour = changed(run, sync__total_rounds=1200)[0].manifest
    assert re.match(
        r"Traffic: up to 46\d MB each way in the whole run, of which 11.7 MB per partner", run_lines(hour)[4]
    )
    tokens = changed(run, sync__total_rounds=0, sync__total_tokens=10**9)[0].manifest
    assert re.match(r"Traffic: up to [\d.]+ MB each way in the whole run if that takes 1\d min", run_lines(tokens)[4])
    two_days = changed(run, sync__total_rounds=57_600)[0].manifest
    assert run_lines(two_days)[4] == "Traffic: up to 11.2 GB a day each way, of which 281 MB per partner"


def test_the_summary_names_what_was_contributed_and_what_can_be_done_next() -> None:
    lines = summary_lines(
        summary(tokens=250_880, rounds=49, exchanges_ok=12, exchanges_failed=1, sent_bytes=1_234_567, received_bytes=99)
    )
    assert lines[0] == (
        "Trained on 250,880 tokens in 49 rounds. Exchanges with other peers: 12, failed: 1. "
        "Sent 1.23 MB, received 99 B."
    )
    assert lines[-1].startswith("Thank you.")
    assert len(lines) == 2, "there must be no line about the loss if none was measured"
    assert "5.500 → 3.250" in summary_lines(summary(heldout_loss_start=5.5, heldout_loss_end=3.25))[1]
    assert "`llm-node generate` continues" in summary_lines(summary(finished=True))[-1]
    assert "run the same command again while the organiser runs" in summary_lines(summary(finished=True))[-2]
    assert len(summary_lines(summary(finished=True, is_approved=True))) == 2
    of_a_stage = summary_lines(summary(finished=True, stages=[0, 1, 2, 5], is_approved=True))[-1]
    assert "This machine has stages 0–2, 5; the bootstrap node has all stages" in of_a_stage
    assert (
        "in 1 round. Exchanges with other peers: 1, failed: 0." in summary_lines(summary(rounds=1, exchanges_ok=1))[0]
    )


def test_the_traffic_includes_the_text_up_to_the_whole_dataset(run: Run) -> None:
    signed, _ = changed(run, data__train_tokens=10**9, sync__total_rounds=0)
    assert run_lines(signed.manifest)[4].startswith("Traffic: up to 13.2 GB a day")
    assert run_lines(signed.manifest)[5].startswith("This includes 2.00 GB of text")


@pytest.mark.parametrize(("adapts", "words"), [(True, "at first"), (False, "unless amended")])
def test_a_fixed_pace_is_not_described_as_only_the_first(run: Run, adapts: bool, words: str) -> None:
    manifest = changed(run, sync__round_s=60.0, sync__min_round_s=3.0, sync__pace_adapts=adapts)[0].manifest
    assert run_lines(manifest)[3].startswith(f"Rounds of 60 s {words}, never below 3 s;")


def test_an_amended_run_is_described_as_it_is_now(run: Run) -> None:
    manifest = changed(run, sync__round_s=60.0, sync__min_round_s=3.0)[0].manifest
    units = WorkUnits.of_run(manifest)
    length = LengthChange(from_round=2, total_tokens=10**9, total_s=0, num_steps=9, done_fraction=0.0, lr_scale=1.0)
    control = Control.initial(manifest).model_copy(
        update={
            "length_changes": [length],
            "num_length_changes": 1,
            "data": DataChange(plan="0" * 64, epoch_units=round(5e8 / units.mean_tokens)),
            "data_notes": [DataNote(from_round=2, added_tokens=5 * 10**8)],
            "pace_changes": [PaceChange(from_round=4, round_s=6.0)],
        }
    )
    lines = run_lines(manifest, control)
    assert lines[1].endswith(f"data: about {count(5e8)} tokens")
    assert lines[2] == f"Length: 2 epochs ({count(10**9)} tokens)"
    assert lines[3].startswith("Rounds of 6 s from round 4, never below 3 s;")
    assert "in the whole run if that takes" in lines[4]
    assert lines[5].startswith("That is with the shortest rounds; with rounds of 6 s it is up to")
    longer = control.model_copy(update={"length_changes": [length.model_copy(update={"total_tokens": 10**12})]})
    assert run_lines(manifest, longer)[4].endswith("of which 281 MB per partner"), "the most that the run can cause"
    assert run_lines(manifest, longer)[6].startswith("This includes 2.00 TB of text")
    assert "set to end after 7 rounds" in run_lines(manifest, control.model_copy(update={"last_round": 7}))[2]
