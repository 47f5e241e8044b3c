"""A run of real processes is amended in every way while a peer is killed."""

from pathlib import Path

import pytest

from node.data.data_blobs import data_blobs
from node.storage.home import Home, blobs_of, load_run
from node.swarm.control_file import ControlFile
from tests.bootstrap.stories import write_texts
from tests.net.process import has_averaged
from tests.net.swarm import RealSwarm, status_until
from tests.waiting import eventually_blocking

pytestmark = [pytest.mark.net, pytest.mark.slow]


def test_a_killed_peer_catches_up_with_every_kind_of_amendment(tmp_path: Path) -> None:
    with RealSwarm(tmp_path) as swarm:

        def command(*arguments: str) -> None:
            done = swarm.command(*arguments, f"--home={tmp_path / 'bootstrap'}")
            assert done.returncode == 0, done.stderr

        bootstrap = swarm.bootstrap()
        staying, killed = swarm.trainers(2)
        command("amend", "--lr=0.005")
        killed.kill()
        command("amend", "--pace=3s")
        command("amend", f"--data={write_texts(tmp_path / 'new.jsonl')}:0.3", "--tokens=100B")
        command("amend", "--data=new.jsonl:0.9")
        amendments = status_until(bootstrap, lambda status: len(status["amendments"]) == 5)["amendments"]
        from_round = max(amendment["from_round"] for amendment in amendments)

        returned = swarm.join(killed.name, *swarm.through(staying))
        for peer in (staying, returned):
            peer.wait_for("exchange", lambda event: has_averaged(event) and event["round"] >= from_round)
            status_until(peer, lambda status: (status["run"]["round_s"], status["amendments"]) == (3.0, amendments))
        manifest, folder = load_run(Home.at(tmp_path / killed.name), None)
        control = ControlFile(folder, manifest).read()
        store = blobs_of(folder)
        assert control.data is not None
        eventually_blocking(lambda: all(map(store.has, data_blobs(manifest, control, store))))

        command("finish", "--in=12s")
        for peer in (staying, returned):
            summary = peer.wait_for("summary")
            assert summary["finished"]
            assert summary["agreed"]
        command("export", str(tmp_path / "model"))
        assert (tmp_path / "model" / "model.safetensors").exists()
