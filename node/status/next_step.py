"""What the person who looks at a run can do next. The page, `llm-node status` and `llm-node bootstrap` all show this.

No step contains an invitation link. The organiser gets the command that makes one, because only the key can run it.
"""

from typing import Literal

from node.status.document import EndingStatus, Reason, RunStatus, StatusDocument
from node.status.sentences import Sentence, parts_of
from node.units import loss_text

Viewer = Literal["organiser", "volunteer", "visitor"]
"""volunteer: the owner of a peer in this run."""
RunPhase = Literal[
    "new",
    "gathering",
    "loading",
    "training",
    "site_wait",
    "diverged",
    "paused",
    "on_hold",
    "ending",
    "unapproved",
    "finished",
]
"""new: no peer has trained, and none is about to. gathering: the run waits for `sync.min_peers`."""

_SITUATIONS: dict[RunPhase, str] = {
    "new": "The run waits for its first computer.",
    "gathering": "The run starts when enough computers are ready.",
    "loading": "Training goes on when the computers that have joined are ready.",
    "training": "The run is training.",
    "site_wait": "The run waits for a site.",
    "diverged": "The training has diverged.",
    "paused": "All computers are paused. Training goes on when one resumes, or a new one joins.",
    "on_hold": "No computer is training now. The run continues when one returns, or a new one joins.",
    "ending": "The training is over, and the computers agree on the final model.",
    "unapproved": "The training is over, but the organiser does not have the final model yet.",
    "finished": "The run is finished.",
}
_INVITE = "To add a computer, run `llm-node invite`, and send its owner the command that it prints."
_KEEP_RUNNING = "Keep your node running."
_ORGANISERS_STEPS: dict[RunPhase, str] = {
    "site_wait": "Ask its owner to let it train, or go on without it, as the notice says.",
    "diverged": "Remove the cause that the notice names, and return to a good checkpoint with `llm-node rollback`.",
    "ending": "Keep this node running until it has approved the model.",
    "unapproved": "Keep this node running, and ask a volunteer who trained until the end to repeat the join command.",
    "finished": "Save the model with `llm-node export FOLDER`.",
}
_VOLUNTEERS_STEPS: dict[RunPhase, str] = {
    "training": "You can stop your node at any time. The same command continues later, and your credit stays.",
    "unapproved": "Keep your node's home, and repeat your join command while the organiser is online.",
    "finished": "Its organiser has the final model. Thank you for your help.",
}
_PAUSE_REMEDIES: dict[Reason | None, str] = {
    "owner": "end the pause with `llm-node resume`",
    "quota": "wait for the next month, or allow more traffic with `llm-node limits --monthly-gb GB`",
    "disk": "allow more disk space with `llm-node limits --disk-gb GB`",
    "rate": "allow a faster connection with `llm-node limits --upload-mbit MBIT --download-mbit MBIT`",
}
"""The other pauses end by themselves."""


def run_phase(document: StatusDocument) -> RunPhase:
    """The state of the run that decides the next step."""
    swarm = document.swarm
    if swarm.ending is not None:
        phases: dict[str, RunPhase] = {"approved": "finished", "unapproved": "unapproved"}
        return phases.get(swarm.ending.phase, "ending")
    if swarm.attendance is not None:
        return "gathering"
    if swarm.has_diverged:
        return "diverged"
    if swarm.awaited_sites:
        return "site_wait"
    if swarm.training:
        return "training"
    if swarm.peers:
        return "loading"
    if swarm.paused:
        return "paused"
    # A revocation removes claims, but not the points of the curve.
    has_trained = swarm.claimed_tokens or any(point.tokens for point in document.curve.points)
    return "on_hold" if has_trained else "new"


def next_step(document: StatusDocument, viewer: Viewer, *, peer: str = "") -> Sentence:
    """The state of the run, and what this viewer can do. `peer` is the id of a volunteer's peer."""
    phase = run_phase(document)
    sentences = [_SITUATIONS[phase]]
    if phase == "finished" and document.swarm.ending is not None:
        sentences.append(_final_loss(document.swarm.ending, document.run))
    if viewer == "organiser":
        sentences.append(_ORGANISERS_STEPS.get(phase, _INVITE))
        if phase in ("training", "paused", "on_hold") and document.swarm.done_fraction is None:
            sentences.append("The run has no fixed end; end it with `llm-node finish`.")
    elif viewer == "volunteer":
        sentences.append(_volunteers_step(document, phase, peer=peer))
    elif phase == "finished":
        sentences.append("Ask its organiser for the model.")
    elif document.swarm.ending is None:
        sentences.append("Anyone can join it." if document.run.is_open else "To join it, ask its organiser for a link.")
    return Sentence(parts=parts_of(" ".join(filter(None, sentences))))


def _volunteers_step(document: StatusDocument, phase: RunPhase, *, peer: str) -> str:
    own = next((status for status in document.peers if status.peer == peer), None)
    if own is not None and own.state == "revoked":
        return "The organiser has revoked your node, so its credit is removed."
    if own is not None and own.has_final_model and phase == "finished":
        return "Thank you for your help. Save your copy of the model with `llm-node export FOLDER`."
    if document.swarm.ending is not None:
        return _VOLUNTEERS_STEPS.get(phase, _KEEP_RUNNING)
    if own is None:  # it left long ago, or the list is full
        return "If your node is not running, repeat your join command to continue."
    if own.state in ("leaving", "silent"):
        return "Your node is not running. Repeat your join command to continue; your credit stays."
    if own.state == "paused":
        remedy = _PAUSE_REMEDIES.get(own.reason, "keep it running")
        return f"Your node is paused; {remedy}."
    return _VOLUNTEERS_STEPS.get(phase, _KEEP_RUNNING)


def _final_loss(ending: EndingStatus, run: RunStatus) -> str:
    if ending.loss is None:
        return ""
    if ending.is_private_loss:
        return f"Its final loss on the organiser's test text is {loss_text(ending.loss)}."
    return f"Its final {run.evaluation_set} loss is {loss_text(ending.loss)}."
