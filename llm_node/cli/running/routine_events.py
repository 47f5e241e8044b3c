"""Which events `llm-node train` prints only with `--verbose`. An event is printed unless this file names it."""

from bootstrap.controls import ONLY_OWN_LINKS
from node.events import NodeEvent
from node.swarm.amendment_list import AUTOMATIC_PACE


def is_routine(event: NodeEvent) -> bool:
    """Whether the event only says that the run goes as expected."""
    match event.name:
        case "connecting" | "listening" | "length_reached" | "submitting":
            return True
        case "training":  # a GPU that torch cannot see has a warning of its own
            return not event.fields.get("has_gpu")
        case "admission":
            return event.text == ONLY_OWN_LINKS
        case "amended":
            return event.text.endswith(AUTOMATIC_PACE)
        case "final_averaging":
            return not event.fields["peers"]
        case "finished":
            return bool(event.fields["agreed"]) and event.fields["peers"] == 1
    return False
