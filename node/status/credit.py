"""Adds up the credit of the stored peers: for the whole run, and for each contributor. totals.py has the rules."""

import heapq
from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import replace
from pathlib import Path

from node.status.document import MAX_CONTRIBUTORS, Contributor
from node.status.former_peers import ContributorKey
from node.status.machines import SeenMachine, fold_machines
from node.status.store import StatusStore
from node.status.totals import SavedTotals, Totals, merge_contributors
from node.storage.layout import RunFile
from protocol.identity import PeerId
from protocol.run.membership import why_no_audits
from protocol.run.records import PeerRecord, TrainerRecord, reads_data
from protocol.run.run_facts import RunFacts


class CreditSums:
    """The credit in a store at one moment. Revoked invitations and peers are left out, because their claims may be false."""

    def __init__(self, store: StatusStore, facts: RunFacts) -> None:
        self._store = store
        self._facts = facts
        members = (seen for seen in store.current.values() if not facts.is_revoked(seen.record))
        self.seen = [seen.in_history(facts.control) for seen in members]
        """The current peers."""
        self.machines = _with_tokens(fold_machines(self.seen), at_least=store.saved.machine_tokens)
        """The current peers, by machine."""
        self._former = store.former_peers(revoked=facts.revoked)
        self._copied = store.saved if store.saved.num_revoked == len(facts.revoked) else SavedTotals()

    def totals(self) -> Totals:
        """The sums over all peers. For `tokens`, the claims of public peers count only in a run without audits."""
        saved, former = self._store.saved, self._former.totals
        machines = [seen.record for seen in self.machines.values()]
        believes_public = bool(why_no_audits(self._facts.manifest))
        tokens = former["trusted_tokens"] + believes_public * former["public_tokens"] + saved.progress.public_tokens
        claimed_tokens = former["trusted_tokens"] + former["public_tokens"]
        for seen in self.seen:
            if isinstance(record := seen.record, TrainerRecord) and reads_data(record.stage):
                claimed_tokens += record.tokens
                tokens += record.tokens * (record.is_trusted or (believes_public and seen.verdict != "harmful"))
        counters = {
            name: former[name] + sum(getattr(record, name) for record in machines)
            for name in ("exchanges_ok", "exchanges_failed", "sent_bytes", "received_bytes")
        }
        totals = Totals(tokens=tokens, claimed_tokens=max(claimed_tokens, tokens), **counters)
        return totals.at_least(self._copied.organisers)

    def contributors(self) -> list[Contributor]:
        """The contributors with the most tokens, including those that only the bootstrap node has reported."""
        sums = defaultdict[ContributorKey, Counter[str]](Counter)
        for peer, machine in self.machines.items():
            if machine.record.tokens:
                was_verified = peer in self._store.current and self._store.current[peer].was_verified
                key = ContributorKey.of(machine.record, was_verified=was_verified)
                sums[key].update(peers=1, tokens=machine.record.tokens)
        for key in {*sums, *self._former.largest}:
            sums[key].update(self._former.contributions.get(key))
        own = [
            Contributor(
                name=key.name,
                invitation=key.invitation_name,
                is_trusted=key.is_trusted,
                is_verified=key.was_verified,
                peers=sums[key]["peers"],
                tokens=sums[key]["tokens"],
            )
            for key in heapq.nsmallest(MAX_CONTRIBUTORS, sums, key=lambda key: (-sums[key]["tokens"], key))
        ]
        return merge_contributors(own, self._copied.contributors)


def note_progress(store: StatusStore, facts: RunFacts, records: Iterable[PeerRecord], *, now_s: float) -> None:
    """Raise the store's high-water marks. Its next write saves them."""
    update: dict[str, object] = {"progress": store.saved.progress.advanced(facts, list(records), now_s=now_s)}
    if facts.manifest.stages:
        machines = CreditSums(store, facts).machines
        update["machine_tokens"] = {peer: machine.record.tokens for peer, machine in machines.items()}
    store.saved = store.saved.model_copy(update=update)


def stored_history(folder: Path, facts: RunFacts) -> StatusStore:
    """The closed store of a run's folder, for a command. It is empty if the folder has none.

    Raises:
        UserError: the history is not usable.
    """
    path = folder / RunFile.STATUS
    with StatusStore(path if path.exists() else ":memory:") as store:
        note_progress(store, facts, (seen.record for seen in store.current.values()), now_s=0.0)
    return store


def _with_tokens(machines: dict[PeerId, SeenMachine], *, at_least: Mapping[str, int]) -> dict[PeerId, SeenMachine]:
    for peer, machine in machines.items():
        if (tokens := at_least.get(peer, 0)) > machine.record.tokens:
            machines[peer] = replace(machine, record=machine.record.model_copy(update={"tokens": tokens}))
    return machines
