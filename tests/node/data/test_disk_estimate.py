"""What `join` says about downloads and disk space is true, and a run that cannot fit is refused."""

from pathlib import Path
from unittest.mock import patch

import pytest

from bootstrap.creation.new_run import planned_run
from model.formats.quantized_weights import encode_quantized
from node.data.disk_estimate import check_free_disk, first_download_bytes, max_disk_bytes
from node.data.shard_supply import MAX_STORED_BYTES
from protocol.blobs.store import BlobStore
from protocol.errors import UserError, first_leaf
from tests.node.learners.learners import snapshot_of, weights_of
from tests.node.runs import Run, changed, tiny_run
from tests.node.virtual_swarm import VirtualSwarm
from tests.protocol.full_disk import folder_bytes, set_free_bytes


def test_the_estimates_agree_with_the_files_of_a_real_peer(tmp_path: Path) -> None:
    """This run has the largest checkpoints: with the state of AdamW and with the EMA."""
    run = tiny_run(tmp_path, sync__total_rounds=0, model__hidden_size=128, model__intermediate_size=512)
    manifest = run[0].manifest
    swarm = VirtualSwarm(run, tmp_path)
    swarm.train("a", max_rounds=2)
    learner = swarm.peers["a"].learner
    assert learner is not None
    snapshot_bytes = len(snapshot_of(learner))
    quantized_bytes = sum(map(len, encode_quantized(weights_of(learner))))
    assert first_download_bytes(manifest) == pytest.approx(folder_bytes(run[1].root) + quantized_bytes, rel=0.05)
    checkpoint_bytes = max(path.stat().st_size for path in (swarm.folder("a") / "checkpoints").iterdir())
    two_layers = changed(run, model__num_layers=2)[0].manifest
    per_parameter = (max_disk_bytes(two_layers) - max_disk_bytes(manifest)) / (
        two_layers.num_trained - manifest.num_trained
    )
    measured = (
        2 * checkpoint_bytes + (4 + 3) * snapshot_bytes + 3 * quantized_bytes
    ) / manifest.num_trained + manifest.sync.state_bytes
    assert measured <= per_parameter < 1.05 * measured


def test_a_large_dataset_needs_a_limited_amount_of_disk_space(run: Run) -> None:
    huge = changed(run, data__train_tokens=10**13)[0].manifest
    assert max_disk_bytes(huge) - max_disk_bytes(run[0].manifest) == pytest.approx(MAX_STORED_BYTES, rel=0.01)
    assert first_download_bytes(huge) < 2e6


def test_a_run_that_cannot_fit_is_refused_unless_the_peer_has_trained_in_it(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm = VirtualSwarm(run, tmp_path)
    swarm.train("old", max_rounds=1)
    set_free_bytes(monkeypatch, 500_000)  # enough for one checkpoint
    with pytest.raises(ExceptionGroup) as caught:
        swarm.train("new", max_rounds=1)
    error = first_leaf(caught.value)
    assert isinstance(error, UserError)
    assert "more disk space, and 500 kB are free" in str(error)
    assert "\n" not in str(error)
    swarm.train("old", max_rounds=1)


def test_data_that_is_here_already_needs_no_more_space(
    run: Run, store: BlobStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    manifest = run[0].manifest
    set_free_bytes(
        monkeypatch, (2 * 18 + 4) * manifest.num_trained + first_download_bytes(manifest) - manifest.data.train_tokens
    )
    check_free_disk(manifest, run[1], tmp_path)
    with pytest.raises(UserError, match="free some space or choose another --home"):
        check_free_disk(manifest, store, tmp_path)


def test_more_stages_need_no_more_disk_space() -> None:
    assert max_disk_bytes(planned_run("1b", overrides={"pipeline.stages": 12})) == max_disk_bytes(
        planned_run("1b", overrides={"pipeline.stages": 2})
    )


def test_a_disk_whose_size_cannot_be_read_is_not_refused(run: Run, tmp_path: Path) -> None:
    with patch("shutil.disk_usage", side_effect=OSError) as disk_usage:
        check_free_disk(run[0].manifest, run[1], tmp_path)
    disk_usage.assert_called_once()
