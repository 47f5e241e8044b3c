"""The summary of a peer's session."""

from dataclasses import fields

from node.peer.summary import Summary


def summary(**changes: object) -> Summary:
    zeros: dict[str, object] = {field.name: 0 for field in fields(Summary)}
    values = zeros | {"stages": None, "agreed": None, "unit": "tokens", "evaluation_set": "held-out"}
    loss = {"heldout_loss_start": None, "heldout_loss_end": None, "time_to_first_step_s": None, "finished": False}
    return Summary(**(values | loss | changes))  # type: ignore[arg-type]
