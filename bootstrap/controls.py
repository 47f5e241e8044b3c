"""What the organiser's commands do: invite, revoke, start, amend, finish and roll back.

They change files in the home. The bootstrap node reads the control record from there, and passes it on.
"""

import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from bootstrap.amendments.amending import (
    AmendOptions,
    apply_amendment,
    first_amendable_round,
    rewind_to,
    with_length_and_data,
)
from bootstrap.amendments.length_change import Reached, check_length, reached_by, total_length
from bootstrap.invitation_book import InvitationBook, opened_book
from node.checkpoints.approved import (
    KeptCheckpoint,
    current,
    discarded,
    of_round,
    read_approved,
    with_current,
    write_approved,
)
from node.status.store import SeenRecord, stored_records
from node.storage.home import Home, blobs_of, kept_manifest, read_list
from node.storage.layout import RunFile
from node.swarm.control_file import ControlFile
from protocol.errors import UserError
from protocol.identity import Identity, is_peer_id
from protocol.run.control import MAX_REVOKED, Approved, Control, RollbackTarget
from protocol.run.invitation_link import MAX_ADDRESSES, MAX_RELAYS, InvitationLink
from protocol.run.invitations import ALL_RUNS, OWN_NAME, Invitation, Kind, Ticket
from protocol.run.manifest import Manifest
from protocol.run.records import MAX_ROUND, LedgerState
from protocol.run.round_times import PaceChange, RoundTimes
from protocol.run.run_end import earliest_end, ended_with_approved, total_rounds
from protocol.run.run_time import run_time, unpaused_s
from protocol.version import WIRE_FORMAT_SINCE, is_older

logger = logging.getLogger(__name__)

DEFAULT_NAME = "default"
"""Name of the invitation that `llm-node bootstrap` prints."""
OPEN_NAME = "open"
MAX_INVITATION_S = 36_500 * 86_400
MIN_DECAY_ROUNDS = 3
DEFAULT_DECAY_FRACTION = 0.1
"""By default, `finish` adds this fraction of the rounds so far."""
WITHHELD_TEXT = (
    "The data has possible secrets, so no other machine can join yet, even with a link. If all members may read them, run "
    "`llm-node amend --share-secrets`"
)
ONLY_OWN_LINKS = "This run admits only its own invitation links, and they open no other run"
_MIN_SUFFIX_CHARS = 6


def can_end_without_peers(manifest: Manifest, control: Control) -> bool:
    """Whether the approved checkpoint may become the final model. That of a language model may not, because its learning
    rate must decay first."""
    return manifest.kind == "custom" and control.approved is not None and not control.has_ended


class Controls:
    """The controls of one run.

    Args:
        identity: the key of this home.
        unix_time: returns the time of the machine's clock.
    """

    def __init__(
        self, home: Home, manifest: Manifest, identity: Identity, *, unix_time: Callable[[], float] = time.time
    ) -> None:
        self.manifest = manifest
        self.folder: Path = home.run(manifest.run_id)
        self.file = ControlFile(self.folder, manifest)
        self.home = home
        self._identity = identity
        self._unix_time = unix_time

    def check_may_sign(self, control: Control | None = None) -> None:
        """Raise UserError unless this home has the organiser's key, and this version understands the control record."""
        if self._identity.peer_id != self.manifest.organiser:
            raise UserError(
                f"only the organiser of {self.manifest.name} can do this; use the --home of its bootstrap node"
            )
        (control or self.file.read()).check_understood()

    @contextlib.contextmanager
    def book(self) -> Iterator[InvitationBook]:
        """The home's invitations; see `opened_book`."""
        with opened_book(self.home.organiser_folder(), published_revocations=self._published_revocations) as book:
            yield book

    def _published_revocations(self) -> list[str]:
        """The revoked keys in the control records of all runs that this home controls."""
        keys: list[str] = []
        for folder in self.home.runs():
            with contextlib.suppress(UserError):  # a damaged manifest
                manifest = kept_manifest(folder).manifest
                if manifest.organiser == self._identity.peer_id:
                    keys += ControlFile(folder, manifest).read().revoked
        return list(dict.fromkeys(keys))

    def publish(self, *, relay: Sequence[str] = ()) -> Ticket:
        """Bring the control record up to date when the bootstrap node starts; returns the ticket that the node prints.

        Args:
            relay: the addresses of the relay server that the run uses from now on.
        """
        with self.book() as book, self.file.locked() as control:
            self.check_may_sign(control)
            default = self._valid_ticket(book, name=DEFAULT_NAME)
            changed = control.model_copy(update={"revoked": self._revoked(book, control), "relay": list(relay)})
            if is_older(control.min_version, WIRE_FORMAT_SINCE):
                changed = changed.model_copy(update={"min_version": WIRE_FORMAT_SINCE})
            if control.started_at_s is None:
                changed = changed.model_copy(update=self._beginning())
            if self.manifest.is_open and control.open_ticket is None:
                changed = changed.model_copy(update={"open_ticket": self._issue(book, kind="public", name=OPEN_NAME)})
            if changed != control:
                self.file.sign(changed, self._identity)
            return default

    def own_ticket(self) -> Ticket:
        """The ticket of the organiser's own peer. No other peer has it, so revoking a leaked link does not exclude that peer."""
        with self.book() as book:
            return self._valid_ticket(book, name=OWN_NAME)

    def _valid_ticket(self, book: InvitationBook, *, name: str) -> Ticket:
        """A trusted ticket with this name. It is issued if there is no valid one."""
        valid = self._valid_invitations(book)
        for ticket in book.tickets:
            invitation = ticket.invitation
            if (
                invitation in valid
                and invitation.run != ALL_RUNS
                and (invitation.name, invitation.kind) == (name, "trusted")
            ):
                return ticket
        return self._issue(book, kind="trusted", name=name)

    def _valid_invitations(self, book: InvitationBook) -> list[Invitation]:
        now_s = self._unix_time()
        return [entry for entry in book.invitations(self.manifest) if book.state_of(entry, now_s=now_s) == "valid"]

    def admission_text(self) -> str:
        """Tells the organiser who can join, besides those who get one of this run's own links."""
        if self.file.read().withholds_data(self.manifest):
            return WITHHELD_TEXT
        with self.book() as book:
            valid = [entry for entry in self._valid_invitations(book) if entry.name != OWN_NAME]
        names = [entry.name or entry.key[-8:] for entry in valid if entry.run != self.manifest.run_id]
        if names:
            return (
                f"This run also admits everybody with these invitations, which open other runs too: {', '.join(names)}. "
                "`llm-node revoke NAME` ends one"
            )
        if self.manifest.is_open:
            return "This run admits everybody who knows its address"
        return ONLY_OWN_LINKS

    def share_secrets(self) -> None:
        """Agree that members, mirrors and model cards get the run's data with its possible secrets."""
        with self.file.locked() as control:
            self.check_may_sign(control)
            if not control.shares_secrets:
                self.file.sign(control.model_copy(update={"shares_secrets": True}), self._identity)

    def _beginning(self) -> dict[str, object]:
        """The fields of the first control record. If there are checkpoints, the record was lost, and the run goes on."""
        newest = current(read_approved(self.folder))
        trained_s = 0.0 if newest is None else RoundTimes(self.manifest.sync).elapsed_s(newest.approved.round)
        return {
            "approved": newest and newest.approved,
            "final": newest and newest.final,
            "has_started": newest is not None,
            "started_at_s": self._unix_time() - trained_s,
            "is_paused": True,
        }

    def link(self, ticket: Ticket) -> str:
        """The invitation link for a ticket.

        Raises:
            UserError: the bootstrap node has never run, so its address is unknown.
        """
        addresses = read_list(self.folder / RunFile.LINK_ADDRESSES)[:MAX_ADDRESSES]
        if not addresses:
            raise UserError("the run has no address yet; start `llm-node bootstrap MANIFEST` first")
        relays = read_list(self.folder / RunFile.LINK_RELAYS)[:MAX_RELAYS]
        return InvitationLink(run=self.manifest.run_id, addresses=addresses, ticket=ticket, relays=relays).encode()

    def invite(self, *, kind: Kind, name: str = "", lasts_s: float | None = None, opens_all: bool = False) -> Ticket:
        """Issue an invitation to this run, or to all runs of this organiser. Without `lasts_s`, it never expires."""
        self.check_may_sign()
        if name == OWN_NAME:
            raise UserError(f"{OWN_NAME} is reserved for the organiser's own peer; choose another name")
        if kind == "public" and opens_all:
            raise UserError("a public link opens only one run; leave out --public or --all-runs")
        if kind == "public" and (reason := self.manifest.why_only_trusted):
            raise UserError(f"this run accepts no public invitations, because {reason}; leave out --public")
        if lasts_s is not None and not 0 < lasts_s <= MAX_INVITATION_S:
            raise UserError(
                "--expires-in must be above 0 and at most 100 years; without it, the invitation never expires"
            )
        with self.book() as book:
            expires_at_s = math.ceil(self._unix_time() + lasts_s) if lasts_s else 0
            return self._issue(book, kind=kind, name=name, expires_at_s=expires_at_s, opens_all=opens_all)

    def seen_peers(self) -> list[SeenRecord]:
        """The newest record of each peer that the bootstrap node has seen, the latest first."""
        try:
            return sorted(stored_records(self.folder), key=lambda seen: -seen.seen_at_s)
        except UserError as error:  # the organiser must still be able to revoke
            logger.warning("%s", error)
            return []

    def seen_invitations(self) -> list[Invitation]:
        """The invitations of the seen peers, and the open one."""
        proofs = [self.file.read().open_ticket, *(seen.record.certificate for seen in self.seen_peers())]
        return [proof.invitation for proof in proofs if proof is not None]

    def revoke(self, query: str) -> Invitation | str:
        """Revoke an invitation or exclude a peer; returns the invitation or the peer's id.

        Args:
            query: an invitation's name or key, or a peer's id. The last characters of a key or id are enough.
        """
        with self.book() as book, self.file.locked() as control:
            self.check_may_sign(control)
            book.add_unknown(self.seen_invitations())
            found = self._find(query, book)
            key = found if isinstance(found, str) else found.key
            if key == self._identity.peer_id:
                raise UserError(f"{query} is this node itself; name an invitation or another peer")
            book.revoked = list(dict.fromkeys([*book.revoked, key]))
            self.file.sign(control.model_copy(update={"revoked": self._revoked(book, control)}), self._identity)
            return found

    def times(self, control: Control) -> RoundTimes:
        """The lengths of the rounds under this control record."""
        return RoundTimes(self.manifest.sync, control.pace_changes)

    def amend(self, options: AmendOptions, *, is_node_running: bool = True) -> int:
        """Change the run's settings; returns the round from which that holds. Raises like `apply_amendment`."""
        with self.file.locked() as control:
            self.check_may_sign(control)
            from_round = 0
            if options.length or options.data:
                control, from_round = self._with_length_and_data(control, options)
            if options != AmendOptions(length=options.length, data=options.data):
                earliest = self._earliest_round(control, options, is_node_running=is_node_running)
                control, from_round = apply_amendment(control, options, manifest=self.manifest, earliest=earliest)
            self.file.sign(control, self._identity)
            return from_round

    def _earliest_round(self, control: Control, options: AmendOptions, *, is_node_running: bool) -> int:
        """The clock counts only while the bootstrap node sees peers train. A learning rate may be signed for past rounds.
        A pace may not, because that would change the number of the present round."""
        if is_node_running and not control.is_paused:
            return first_amendable_round(self.times(control), self._latest_position(control))
        if options.round_s is None:
            return control.reached_round
        round = self._reached(control).round
        if round and not is_node_running:
            raise UserError(
                "--pace needs the present round, which only a running node knows; start `llm-node bootstrap` or "
                "your `train` command again, and then repeat this command"
            )
        return round

    def _reached(self, control: Control) -> Reached:
        return reached_by(self.manifest, control, [seen.record for seen in self.seen_peers()])

    def _with_length_and_data(self, control: Control, options: AmendOptions) -> tuple[Control, int]:
        """To extend a run that has ended with an earlier checkpoint is to roll it back. So no later weights can return."""
        manifest = self.manifest
        if options.length and control.final and control.approved and control.approved.round < control.final.num_rounds:
            if options.data is None:
                end = Reached(control.final.num_rounds, LedgerState(start=control.final.num_units))
                length = total_length(options.length, manifest=manifest, control=control)
                check_length(control, length, manifest=manifest, reached=end)
            control = self._rolled_back(control, control.approved, approved_at_s=self._unix_time())
        reached = self._reached(control)
        if control.has_ended:  # the time since the end does not count
            started_at_s = max(self._unix_time() - self.times(control).elapsed_s(reached.round), 0.0)
            control = control.model_copy(update={"started_at_s": started_at_s, "is_paused": True})
        store = blobs_of(self.folder)
        return with_length_and_data(control, options, manifest=manifest, reached=reached, store=store), reached.round

    def start(self) -> bool:
        """End the wait for `sync.min_peers`. Returns False if the run was not waiting."""
        with self.file.locked() as control:
            self.check_may_sign(control)
            if not control.awaits_peers(self.manifest):
                return False
            self.file.sign(control.model_copy(update=self._beginning() | {"has_started": True}), self._identity)
            return True

    def finish_if_idle(self) -> int:
        """If no script trains in a custom run, end it with its newest checkpoint. Returns that round, or else 0."""
        with self.file.locked() as control:
            self.check_may_sign(control)
            is_idle = control.is_paused and can_end_without_peers(self.manifest, control)
            if not is_idle or control.approved is None:
                return 0
            self.file.sign(ended_with_approved(self.manifest, control), self._identity)
            return control.approved.round

    def finish(self, *, in_s: float | None) -> int:
        """End the run after this many seconds of training, or after a default time; returns the number of rounds left."""
        with self.file.locked() as control:
            self.check_may_sign(control)
            if control.awaits_peers(self.manifest):
                raise UserError(f"{self.manifest.name} still waits for its peers; use `llm-node start` first")
            records = [seen.record for seen in self.seen_peers()]
            round = run_time(control, records, manifest=self.manifest, now_s=self._unix_time(), is_organiser=True).round
            times = self.times(control)
            planned = total_rounds(self.manifest, control.model_copy(update={"last_round": 0}))
            total = earliest_end(control.last_round, planned)
            if control.has_ended or (total and round >= total - 1):
                raise UserError(f"{self.manifest.name} has reached its end; `llm-node export FOLDER` writes the model")
            target_s = DEFAULT_DECAY_FRACTION * times.elapsed_s(round) if in_s is None else in_s
            num_rounds = times.after(round + 1, target_s) - (round + 1) - 1e-6  # a rounding error must not add a round
            last_round = min(round + 1 + max(math.ceil(num_rounds), MIN_DECAY_ROUNDS), MAX_ROUND)
            if 0 < planned <= last_round:
                raise UserError(f"the run ends after {planned} rounds anyway; choose a shorter --in")
            decay_from_round = control.decay_from_round if control.last_round else round + 1
            changes = {"last_round": last_round, "decay_from_round": decay_from_round}
            self.file.sign(control.model_copy(update=changes), self._identity)
            return last_round - round

    def roll_back(self, round: int | None) -> KeptCheckpoint:
        """Let the swarm continue from the checkpoint of `round`; by default from the one before the current one."""
        with self.file.locked() as control:
            self.check_may_sign(control)
            kept = read_approved(self.folder)
            earlier = [checkpoint for checkpoint in kept if checkpoint is not current(kept)]
            target = current(earlier) if round is None else of_round(kept, round)
            if target is None:
                raise UserError("there is no older checkpoint; `llm-node checkpoints` lists them")
            write_approved(self.folder, with_current(kept, target, control=control.model_copy(update={"final": None})))
            changed = self._rolled_back(
                control, target.approved, approved_at_s=target.approved_at_s, paces=target.pace_changes
            )
            self.file.sign(changed, self._identity)
            return target

    def roll_back_to_start(self) -> None:
        """Let the swarm start from the initial weights."""
        with self.file.locked() as control:
            self.check_may_sign(control)
            write_approved(self.folder, [discarded(old, control) for old in read_approved(self.folder)])
            self.file.sign(self._rolled_back(control, None), self._identity)

    def _rolled_back(
        self,
        control: Control,
        target: Approved | None,
        *,
        approved_at_s: float | None = None,
        paces: list[PaceChange] | None = None,
    ) -> Control:
        reached = Reached(0, LedgerState()) if target is None else Reached(target.round, target.ledger)
        due_round = first_amendable_round(self.times(control), self._latest_position(control))
        control = rewind_to(control, reached, manifest=self.manifest, due_round=due_round, its_paces=paces)
        changes = {
            "approved": target,
            "final": None,
            "num_rollbacks": control.num_rollbacks + 1,
            "rollback": RollbackTarget(round=reached.round, approved_at_s=approved_at_s),
            "started_at_s": self._unix_time() - self.times(control).elapsed_s(reached.round),
            "is_paused": True,
            "last_round": 0,
            "decay_from_round": 0,
            "data_end_round": 0,
        }
        return control.model_copy(update=changes)

    def set_mirrors(self, urls: list[str]) -> None:
        """Replace the list of the run's mirrors."""
        with self.file.locked() as control:
            self.check_may_sign(control)
            self.file.sign(control.model_copy(update={"mirrors": urls}), self._identity)

    def _issue(
        self, book: InvitationBook, *, kind: Kind, name: str, expires_at_s: int = 0, opens_all: bool = False
    ) -> Ticket:
        run = ALL_RUNS if opens_all else self.manifest.run_id
        ticket = Ticket.issue(self._identity, run=run, kind=kind, name=name, expires_at_s=expires_at_s)
        book.tickets = [*book.tickets, ticket]
        return ticket

    def _latest_position(self, control: Control) -> float:
        """A position that no peer has passed. An amendment must not begin in a round that is already over."""
        return self.times(control).position(unpaused_s(control, now_s=self._unix_time()))

    def _revoked(self, book: InvitationBook, control: Control) -> list[str]:
        """The keys for the control record. If there is no room for all, the oldest excluded peers are left out."""
        keys = list(dict.fromkeys([*control.revoked, *book.revoked]))
        invitations = {invitation.key for invitation in book.invitations()}
        kept = set(sorted(keys, key=lambda key: key in invitations)[-MAX_REVOKED:])
        return [key for key in keys if key in kept]

    def _find(self, query: str, book: InvitationBook) -> Invitation | str:
        suffix = query.lstrip("….")
        invitations = book.invitations(self.manifest)

        def fits(key: str) -> bool:
            return len(suffix) >= _MIN_SUFFIX_CHARS and key.endswith(suffix)

        named = [entry for entry in invitations if (query and entry.name == query) or fits(entry.key)]
        found: list[Invitation | str] = [*([entry for entry in named if entry.key not in book.revoked] or named[-1:])]
        if not found:  # the id of a stage peer stands for its machine
            records = [seen.record for seen in self.seen_peers()]
            found.extend(sorted({record.machine for record in records if fits(record.peer) or fits(record.machine)}))
        if not found and is_peer_id(query):
            return query
        if not found:
            raise UserError(f"no invitation or peer fits {query[:60]!a}; `llm-node invite --list` shows them")
        if len(found) > 1:
            raise UserError(f"several invitations or peers fit {query!a}; use a key from `llm-node invite --list`")
        return found[0]
