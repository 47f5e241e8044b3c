"""Records of stage peers."""

from collections.abc import Iterable, Mapping
from typing import Any

from protocol.discovery.directory import Directory
from protocol.identity import Identity, PeerId, RunId
from protocol.run.invitations import Certificate, Delegation, Ticket
from protocol.run.records import PeerRecord, TrainerRecord, of_role
from tests.protocol.samples import trainer_record

RUN = RunId("5a" * 32)


def identity(number: int) -> Identity:
    """The identity of peer `number`."""
    return Identity.generate(bytes([number]) * 32)


def peer_id(number: int) -> PeerId:
    """The id of peer `number`."""
    return identity(number).peer_id


def record(number: int, stage: int | None, **fields: Any) -> TrainerRecord:
    """The record of peer `number`, which trains this stage."""
    known = {"run": RUN, "state": "training", "sequence": 1, "sent_at_s": 0.0}
    return trainer_record({"peer": peer_id(number), "stage": stage} | known | fields)


def on_machine(number: int) -> Certificate:
    """The certificate of a stage peer on machine `number`. Its signatures are not valid."""
    invitation = Ticket.issue(identity(0), run=RUN, kind="trusted").invitation
    delegation = Delegation(machine=peer_id(number), signature=bytes(64), consent=bytes(64))
    return Certificate(invitation=invitation, signature=bytes(64), delegation=delegation)


class FixedView:
    """A directory with these records of live peers and of peers that have left."""

    def __init__(self, *records: PeerRecord, departed: Iterable[PeerRecord] = ()) -> None:
        self.records = {PeerId(peer_record.peer): peer_record for peer_record in records}
        self.departed = {PeerId(peer_record.peer): peer_record for peer_record in departed}

    @property
    def peers(self) -> Mapping[PeerId, PeerRecord]:
        return self.records

    @property
    def trainers(self) -> dict[PeerId, TrainerRecord]:
        return {peer: r for peer, r in of_role(TrainerRecord, self.records).items() if r.state == "training"}

    machines = Directory.machines
    stage_peers = Directory.stage_peers


Records = dict[PeerId, PeerRecord]


def swarm(*stages: int, **forward_s: float) -> Records:
    """Records of peers, one for each stage given. A forward pass takes 0.1 s; `p2=0.5` changes that of peer 2."""
    return {
        peer_id(number): record(number, stage, forward_s=forward_s.get(f"p{number}", 0.1))
        for number, stage in enumerate(stages)
    }
