"""The weights of a user's script."""

from unittest.mock import Mock, patch

import pytest
import torch

from model.formats.weights import encode_weights
from node.learners.full_model_learner import FullModelLearner
from node.learners.script.custom_weights import initial_weights
from node.learners.script.script_learner import ScriptLearner
from node.peer.script_workload import ScriptWorkload
from protocol.blobs.store import BlobStore
from protocol.errors import CheckpointError, UserError
from tests.protocol.samples import virtual


def test_initial_weights_of_another_size_are_refused(store: BlobStore) -> None:
    blob = store.put(encode_weights({"weight": torch.zeros(3)}))
    with pytest.raises(CheckpointError, match="do not fit its manifest"):
        initial_weights(Mock(num_trained=4, initial_state=Mock(files=[blob])), store)


@virtual
async def test_a_script_that_never_got_weights_is_told_that_it_has_missed_the_end() -> None:
    with pytest.raises(UserError, match="ask its organiser for the final model"):
        await ScriptWorkload(Mock(), Mock()).finish()


@pytest.mark.expects_warning("has not called Swarm.step")
def test_a_script_is_asked_for_weights_only_after_joining_and_is_warned_once_if_it_answers_late(
    learner: FullModelLearner, caplog: pytest.LogCaptureFixture
) -> None:
    channel = Mock(window=torch.zeros_like(learner.flat.theta), counters=Mock(num_samples=0))
    choice = Mock(run=Mock(manifest=learner.manifest))
    script = ScriptLearner(learner.flat, frozen="", channel=channel, choice=choice, compute=Mock())
    script.read_weights(slice(None))
    assert script.flat.theta.any()
    script._is_running = True
    with patch("node.learners.script.script_learner.time", monotonic=Mock(side_effect=range(0, 400, 100))):
        for _ in range(2):
            script.read_weights(slice(None))
    assert not script.flat.theta.any()
    assert caplog.text.count("has not called Swarm.step for 100 s") == 1
