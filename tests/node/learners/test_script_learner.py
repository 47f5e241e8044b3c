"""The weights of a user's script."""

from unittest.mock import Mock, patch

import pytest
import torch

from model.formats.weights import encode_weights
from node.learners.full_model_learner import FullModelLearner
from node.learners.script.custom_weights import initial_weights
from node.learners.script.script_learner import ScriptLearner
from node.learners.script.shared_memory import Counters
from node.peer.script_workload import ScriptWorkload
from protocol.blobs.store import BlobStore
from protocol.errors import CheckpointError, UserError
from protocol.run.kinds import CustomManifest
from protocol.run.manifest import CustomSpec, InitialStateSpec
from tests.node.virtual_swarm import VirtualCompute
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
    script = ScriptLearner(
        learner.flat, frozen="", channel=channel, choice=choice, compute=VirtualCompute(seconds_per_call=0.0)
    )
    script.read_weights(slice(None))
    assert script.flat.theta.any()
    script._is_running = True
    with patch("node.learners.script.script_learner.time", monotonic=Mock(side_effect=range(0, 400, 100))):
        for _ in range(2):
            script.read_weights(slice(None))
    assert not script.flat.theta.any()
    assert caplog.text.count("has not called Swarm.step for 100 s") == 1


@pytest.mark.parametrize(("num_steps", "factor"), [(4, 2.0), (8, 1.5), (20, 1.0)])
def test_a_script_gets_a_lower_factor_if_it_takes_many_steps_between_two_averages(
    learner: FullModelLearner, num_steps: int, factor: float
) -> None:
    manifest = CustomManifest(
        kind="custom",
        name="script",
        organiser=learner.manifest.organiser,
        custom=CustomSpec(num_values=len(learner.flat.theta), has_loss=False),
        initial_state=InitialStateSpec(files=["0" * 64]),
    )
    counters = Counters(num_steps=num_steps, num_samples=32 * num_steps)
    channel = Mock(window=torch.zeros_like(learner.flat.theta), counters=counters)
    run = Mock(manifest=manifest, swarm=Mock(num_trainers=8), planned_fraction_done=0.0, time_fraction_of=lambda _: 0.0)
    script = ScriptLearner(
        learner.flat, frozen="", channel=channel, choice=Mock(run=run), compute=VirtualCompute(seconds_per_call=0.0)
    )
    script.state.replica.swarm_size.value = 8.0
    script._count_samples()
    script.state.end_round(1)
    script._tell_script()
    assert channel.counters.lr_factor == factor
