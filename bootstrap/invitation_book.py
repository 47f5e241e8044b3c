"""The invitations that this home has issued, and the keys that it has revoked.

An invitation can be for all runs of the organiser. So the book belongs to the home and not to a run, and
each run's control record gets its revocations.
"""

import contextlib
import fcntl
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from pydantic import BaseModel

from node.storage.layout import OrganiserFile
from protocol.errors import UserError
from protocol.helpers.state_files import load_state, write_state
from protocol.run.invitations import Invitation, Ticket
from protocol.run.manifest import Manifest

_IF_LOST = (
    "earlier links stay valid, but only used ones are listed; the revocations were taken from the runs in this home"
)


class InvitationBook(BaseModel):
    """The content of the file. It contains the secrets of all invitation links."""

    tickets: list[Ticket] = []
    without_secret: list[Invitation] = []
    """Invitations of a lost home, from the certificates of their peers."""
    revoked: list[str] = []
    """Keys of invitations, and ids of peers."""

    def state_of(self, invitation: Invitation, *, now_s: float) -> str:
        """`valid`, `revoked` or `expired`."""
        if invitation.key in self.revoked:
            return "revoked"
        return "expired" if 0 < invitation.expires_at_s < now_s else "valid"

    def invitations(self, run: Manifest | None = None) -> list[Invitation]:
        """All known invitations; with `run`, those that open it."""
        known = [*self.without_secret, *(ticket.invitation for ticket in self.tickets)]
        return [invitation for invitation in known if run is None or invitation.opens(run)]

    def add_unknown(self, invitations: Iterable[Invitation]) -> None:
        """Note invitations whose tickets are not here, so that they can be listed and revoked."""
        known = {invitation.key for invitation in self.invitations()}
        self.without_secret += {
            invitation.key: invitation for invitation in invitations if invitation.key not in known
        }.values()


@contextlib.contextmanager
def opened_book(folder: Path, *, published_revocations: Callable[[], list[str]]) -> Iterator[InvitationBook]:
    """The book in the organiser's folder. Other processes wait meanwhile, and changes are saved when the block ends.

    Args:
        published_revocations: gives the revoked keys for a new book, because an earlier one may have been lost.

    Raises:
        UserError: the file cannot be read or written.
    """
    path = folder / OrganiserFile.INVITATIONS
    try:
        with path.with_suffix(".lock").open("a") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            book = load_state(path, InvitationBook.model_validate_json, consequence=_IF_LOST)
            book = book or InvitationBook(revoked=published_revocations())
            before = book.model_copy(deep=True)
            yield book
            if book != before:
                write_state(path, book.model_dump_json(indent=1).encode())
    except OSError as error:
        raise UserError(f"cannot use {path}: {error.strerror}; check free space and permissions") from None
