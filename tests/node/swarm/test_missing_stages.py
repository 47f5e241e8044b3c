"""What people are told while a run with stages waits."""

from node.swarm.missing_stages import held_stages_text, missing_stages_text
from tests.node.status.samples import machine
from tests.protocol.samples import in_stages, manifest

STAGES = range(6)


def test_the_text_says_how_much_memory_the_swarm_lacks() -> None:
    """A stage needs 2 GiB, and a machine 1 GiB for itself. The last gibibyte of the first machine is of no use."""
    assert missing_stages_text([*machine(1, [], room_gib=5), *machine(2, [], room_gib=2)], STAGES) == (
        "The run waits for more machines. The swarm lacks 1 machine with 7.0 GiB of memory, "
        "or 2 with 5.0 GiB each, or 3 with 3.0 GiB each"
    )


def test_the_text_changes_as_machines_join_and_load_their_stages() -> None:
    assert missing_stages_text([], STAGES) == "The run waits for machines that hold its 6 stages"
    first = machine(1, [0, 1, 2])
    assert "have enough memory" in missing_stages_text([*first, *machine(2, [])], STAGES)
    assert missing_stages_text([*first, *machine(2, [3, 4, 5], state="waiting")], STAGES) == ""


def test_a_spare_machine_holds_no_stages() -> None:
    assert held_stages_text(in_stages(manifest(), 2), []) == "no stages"
