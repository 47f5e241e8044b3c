"""The default settings of a new run."""

from pathlib import Path

import pytest

from kernels.lattice import payload_bytes
from node.organiser.new_run import make_run
from protocol.blobs import BlobStore
from tests.node.organiser.requests import request
from tests.node.runs import TINY


def test_by_default_the_tokens_per_step_do_not_depend_on_the_sequence_length(corpus: Path, store: BlobStore) -> None:
    others = {name: value for name, value in TINY.items() if name != "inner.step_sequences"}
    short, long = (
        make_run(request(corpus, overrides=others | {"inner.sequence_tokens": tokens}), store).inner
        for tokens in (16, 64)
    )
    assert short.step_sequences == 4 * long.step_sequences


@pytest.mark.parametrize(("partners", "least"), [(1, 1), (3, 3), ("auto", 2)])
def test_by_default_a_home_connection_can_send_the_weights_in_half_a_round(
    corpus: Path, store: BlobStore, monkeypatch: pytest.MonkeyPatch, partners: int | str, least: int
) -> None:
    others = {name: value for name, value in TINY.items() if name not in ("sync.round_s", "sync.snapshot_rounds")}
    others["sync.partners"] = partners
    assert make_run(request(corpus, overrides=others), store).sync.round_s == 60.0
    monkeypatch.setattr("node.organiser.defaults.UPLINK_BYTES_PER_S", 100.0)
    made = make_run(request(corpus, overrides=others), store)
    needed_s = 2 * least * made.payload_bytes / 100.0
    assert made.payload_bytes == pytest.approx(payload_bytes(made.model.num_parameters), rel=0.01)
    assert needed_s <= made.sync.round_s < needed_s + 60.0
    for run in (made, make_run(request(corpus, overrides=others | {"sync.round_s": 30.0}), store)):
        assert 3 * 4 * run.model.num_parameters / 100.0 <= run.sync.snapshot_rounds * run.sync.round_s / 3.0


def test_muon_is_the_default_optimizer_of_narrow_models_and_adamw_of_wide_ones(corpus: Path, store: BlobStore) -> None:
    narrow = {key: value for key, value in TINY.items() if key != "inner.optimizer"}
    wide = narrow | {"model.hidden_size": 1088, "model.num_heads": 17, "model.num_kv_heads": 17}
    chosen = narrow | {"inner.optimizer": "adamw"}
    for settings, expected in ((narrow, "muon"), (wide, "adamw"), (chosen, "adamw")):
        assert make_run(request(corpus, overrides=settings), store).inner.optimizer == expected
