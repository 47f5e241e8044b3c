"""In a run on local data, the trusted peers' losses on their own data choose the model (choice.py).

Each peer measures the snapshots on its held-out local data, and lists the results in its record. Two peers
have different data, so two snapshots are compared only by the same peers. A peer with `--noise` lists nothing.
The organiser's public text only detects damage (`damage_margin`).
"""

from collections.abc import Collection, Iterable
from typing import NamedTuple

from protocol.run.loss_scale import damage_margin, loss_tolerance
from protocol.run.records import FullModelRecord, LocalLosses


class SiteLosses(NamedTuple):
    """The losses of one snapshot on local data.

    Attributes:
        pooled: on the `num_tokens` of all trusted peers together.
        by_site: on the data of each site that has trained; None if a site has not measured it.
    """

    pooled: float
    num_tokens: int
    by_site: tuple[float | None, ...]

    def harms_no_site(self, *, instead_of: SiteLosses) -> bool:
        """Whether each site has measured both snapshots, and finds this one about as good or better. The pooled loss
        alone could choose a checkpoint that has not learnt a small or absent site."""
        return all(
            loss is not None and other is not None and loss <= other + loss_tolerance(other)
            for loss, other in zip(self.by_site, instead_of.by_site, strict=True)
        )


def pooled_losses(records: Iterable[FullModelRecord]) -> LocalLosses:
    """The losses on the data of all trusted peers together, for the snapshots that all of them have measured."""
    reports = [record.local_losses for record in records if record.is_trusted and record.local_losses]
    if not reports:
        return LocalLosses()
    total = sum(report.num_tokens for report in reports)
    common = set.intersection(*(set(report.losses) for report in reports))
    losses = {key: sum(report.num_tokens * report.losses[key] for report in reports) / total for key in common}
    return LocalLosses.model_construct(num_tokens=total, losses=losses)  # the sum may exceed a message's limits


def site_losses(root: str, records: Collection[FullModelRecord], *, sites: Iterable[str]) -> SiteLosses | None:
    """None unless all trusted peers in `records` have measured this snapshot. `sites` are those that have trained."""
    pooled = pooled_losses(records)
    if (loss := pooled.of(root)) is None:
        return None
    by_peer = {record.peer: record.local_losses.of(root) for record in records if record.local_losses}
    return SiteLosses(loss, pooled.num_tokens, tuple(map(by_peer.get, sites)))


def works_on_local_data(root: str, records: Iterable[FullModelRecord], *, guessing_loss: float) -> bool:
    """Whether trusted peers have found these weights intact. Their loss on public text then does not matter: a small
    model that has learnt narrow data can be worse than random guessing on other text."""
    measured = [
        (loss, min(record.local_losses.losses.values()))
        for record in records
        if record.is_trusted and record.local_losses and (loss := record.local_losses.of(root)) is not None
    ]
    is_damaged = any(loss > lowest + damage_margin(lowest, guessing_loss) for loss, lowest in measured)
    return not is_damaged and any(loss < guessing_loss for loss, _ in measured)
