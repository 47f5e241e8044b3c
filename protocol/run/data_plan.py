"""The data of a run that has got more of it, or another mixture. The plan is a blob, which the control record names.

A *dataset* is the data of `init`, or one `--data` of `amend`. It consists of *parts*, each with its own list of shards. A
*mixture* gives each dataset a weight. node/data/data_order.py turns a plan into the data of each work unit.
"""

from typing import Annotated, Self

from pydantic import Field, model_validator

from protocol.run.ledger import used_by_both
from protocol.run.manifest import MAX_SOURCES, MAX_TOTAL_TOKENS, Manifest
from protocol.run.records import LedgerState
from protocol.run.work_units import WorkUnits
from protocol.wire.messages import Hash, Message

MAX_PARTS = 64
MAX_MIXTURES = 64
MAX_PLAN_SHARDS = 1 << 20
MAX_ADDED_SHARDS = 1 << 16
"""Amendments can add this many shards to any run, which is 34 billion tokens."""


def announced_shards(manifest: Manifest) -> int:
    """The shards for which a peer plans its memory. It is twice the expected number, because that may be an estimate."""
    return min(2 * max(WorkUnits.of_run(manifest).num_shards, manifest.data.num_shards), MAX_PLAN_SHARDS)


def max_shards(manifest: Manifest) -> int:
    """The most shards that a run may list, with all amendments."""
    return min(announced_shards(manifest) + MAX_ADDED_SHARDS, MAX_PLAN_SHARDS)


class DataPart(Message):
    """Shards that were prepared together."""

    index: Hash
    num_shards: Annotated[int, Field(ge=1, le=1 << 20)]
    num_tokens: Annotated[int, Field(ge=0, le=MAX_TOTAL_TOKENS)]

    def units_per_shard(self, units: WorkUnits) -> int:
        """All work units of a run have about the same size, so the ledger keeps counting tokens."""
        return max(1, round(self.num_tokens / self.num_shards / units.mean_tokens)) if self.num_tokens else 1


class Dataset(Message):
    """Data that has one weight."""

    name: Annotated[str, Field(pattern=r"^[^\x00-\x1f\x7f-\x9f]{1,128}$")]
    parts: Annotated[list[DataPart], Field(min_length=1, max_length=MAX_PARTS)]

    @property
    def num_tokens(self) -> int:
        return sum(part.num_tokens for part in self.parts)

    def num_units(self, units: WorkUnits) -> int:
        return sum(part.num_shards * part.units_per_shard(units) for part in self.parts)


class Mixture(Message):
    """Holds for all work units that were still free in the ledger `since`."""

    since: LedgerState
    weights: Annotated[list[Annotated[int, Field(ge=0, le=1 << 60)]], Field(min_length=1, max_length=MAX_SOURCES)]
    """For each dataset that existed then, its relative number of work units."""
    completes_epoch: bool = False
    """Whether all unread data of the current epoch comes first. The weights are then the sizes of the datasets."""


class DataPlan(Message):
    """Datasets and parts are only appended, so each shard keeps its number."""

    datasets: Annotated[list[Dataset], Field(min_length=1, max_length=MAX_SOURCES)]
    mixtures: list[Mixture] = Field(default=[], max_length=MAX_MIXTURES)
    """Oldest first. Before the first one, only the first dataset is read."""
    prepared_fraction: Annotated[float, Field(ge=0.0, le=1.0)] = 1.0
    """Below 1, the first dataset will get further parts."""

    @model_validator(mode="after")
    def _mixtures_fit(self) -> Self:
        if any(not any(mixture.weights) or len(mixture.weights) > len(self.datasets) for mixture in self.mixtures):
            raise ValueError("a mixture does not fit the datasets")
        return self

    @classmethod
    def initial(cls, manifest: Manifest) -> Self:
        """The data of the manifest, which must have shards."""
        data = manifest.data
        assert data.index is not None
        name = "+".join(source.name for source in data.trained_sources)[:128] or data.kind
        part = DataPart(index=data.index, num_shards=data.num_shards, num_tokens=data.train_tokens)
        return cls(datasets=[Dataset(name=name, parts=[part])], prepared_fraction=0.0 if data.expected_tokens else 1.0)

    @property
    def parts(self) -> list[DataPart]:
        return [part for dataset in self.datasets for part in dataset.parts]

    def is_too_large_for(self, manifest: Manifest) -> bool:
        return len(self.parts) > MAX_PARTS or sum(part.num_shards for part in self.parts) > max_shards(manifest)

    @property
    def weights(self) -> list[int]:
        """The weights of the sources in the newest mixture."""
        return self.mixtures[-1].weights if self.mixtures else [1]

    def epoch_units(self, units: WorkUnits) -> int:
        """The work units of all datasets that are read now; an estimate while parts are missing."""
        known = sum(
            dataset.num_units(units) for dataset, weight in zip(self.datasets, self.weights, strict=False) if weight
        )
        return known if self.prepared_fraction == 1.0 else max(known, units.num_per_epoch)

    def rewind_to(self, ledger: LedgerState) -> Self:
        """A copy in which no mixture begins after this ledger. So the newest one holds from there."""
        mixtures = [
            mixture.model_copy(update={"since": used_by_both(mixture.since, ledger)}) for mixture in self.mixtures
        ]
        return self.model_copy(update={"mixtures": mixtures})
