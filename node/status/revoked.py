"""What the status document says about revoked invitations and excluded peers.

They count in no figure. But they are listed, because a peer that just vanished would look like a broken one.
"""

from collections import Counter
from typing import Any

from node.status.document import MAX_INVITATIONS, InvitationStatus, PeerStatus
from node.status.machines import SeenMachine, fold_machines
from node.status.store import StatusStore
from protocol.deadlines import FORGET_AFTER_S
from protocol.run.run_facts import RunFacts

_REVOKED_INVITATION = "The organiser has revoked its invitation, so its credit is removed."
_EXCLUDED_PEER = "The organiser has excluded it, so its credit is removed."
_CLAIMS = (
    "round",
    "step",
    "tokens",
    "tokens_per_s",
    "sent_bytes",
    "received_bytes",
    "exchanges_ok",
    "exchanges_failed",
)


class RevokedPeers:
    """The revoked machines in a store at one moment."""

    def __init__(self, store: StatusStore, facts: RunFacts) -> None:
        self._facts = facts
        self._machines = fold_machines(seen for seen in store.current.values() if facts.is_revoked(seen.record))
        certificates = (machine.record.certificate for machine in self._machines.values())
        current = Counter(certificate.invitation for certificate in certificates if certificate is not None)
        self._num_by_invitation = current + store.former_peers(revoked=facts.revoked).num_revoked

    def __contains__(self, machine: str) -> bool:
        return machine in self._machines

    def statuses(self, *, now_s: float, limit: int) -> list[PeerStatus]:
        """A row for each machine with a recent record, the newest first."""
        recent = [machine for machine in self._machines.values() if now_s - machine.seen_at_s <= FORGET_AFTER_S]
        recent.sort(key=lambda machine: (-machine.seen_at_s, machine.record.peer))
        return [self._status(machine, now_s) for machine in recent[:limit]]

    def _status(self, machine: SeenMachine, now_s: float) -> PeerStatus:
        record = machine.record
        no_claims: dict[str, Any] = dict.fromkeys(_CLAIMS, 0)
        return PeerStatus(
            peer=record.peer,
            name=record.name,
            role="trainer",
            state="revoked",
            version=record.version,
            stages=[],
            **no_claims,
            train_loss=None,
            heldout_loss=None,
            heldout_round=None,
            num_relayed=record.num_relayed,
            age_s=max(now_s - machine.seen_at_s, 0.0),
            reason=None,
            why=_REVOKED_INVITATION if record.invitation in self._facts.revoked else _EXCLUDED_PEER,
            standing="trusted" if record.is_trusted else "pending",
        )

    def added_to(self, statuses: list[InvitationStatus]) -> list[InvitationStatus]:
        """The statuses of the invitations, with those that are revoked or have excluded peers."""
        by_key = {status.key: status for status in statuses}
        for invitation, num_peers in self._num_by_invitation.items():
            key = invitation.key[-8:]
            status = by_key.get(key) or InvitationStatus(
                key=key,
                name=invitation.name,
                is_trusted=invitation.kind == "trusted",
                used=0,
                refused=0,
                waited=0,
                is_harmful=False,
                num_harmful_peers=0,
            )
            update = {"is_revoked": invitation.key in self._facts.revoked, "num_revoked_peers": num_peers}
            by_key[key] = status.model_copy(update=update)

        def order(status: InvitationStatus) -> tuple[bool, bool]:
            return not (status.is_harmful or status.num_harmful_peers), not status.num_revoked_peers

        return sorted(by_key.values(), key=order)[:MAX_INVITATIONS]
