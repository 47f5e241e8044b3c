"""A peer that trains a whole language model, on one device or on a cluster."""

import functools
import math
from collections.abc import Iterator

from averaging.config import DEFAULT_CONFIG
from averaging.rule.replica import Allocator, zeros_in_memory
from model.data.shards import Tokens
from model.hardware.devices import is_cpu
from model.hardware.kept_weights import KEPT_WEIGHTS
from model.hardware.mapped_memory import zeros_on_disk
from model.training.backend import Backend
from model.training.device_backend import DeviceBackend
from model.training.initial_model import model_shapes
from model.training.privacy import PrivacyAccount, epsilon, noisy_size
from model.training.recipe import Recipe
from model.training.weight_files import WeightFiles
from node.audits.auditor import Auditor, AuditWeights
from node.audits.prover import Prover
from node.computing.compute import release_freed_memory
from node.computing.device_choice import release_kept_weights
from node.data.batches import BatchSource, LocalSource
from node.data.initial_files import fetch_initial_files
from node.learners.cluster.cluster_backend import ClusterBackend
from node.learners.full_model_learner import FullModelLearner
from node.learners.own_site import OwnSite, SiteData
from node.learners.training_started import report_streaming
from node.peer.choose_recipe import choose_recipe
from node.peer.language_model_workload import LanguageModelWorkload
from node.peer.lifecycle import Lifecycle
from node.peer.options import PeerOptions
from node.rounds.learner import Learner
from node.status.status_node import StatusNode
from node.storage.layout import RunFile
from node.swarm.session import Session
from node.swarm.swarm_node import HeartbeatCallback
from node.units import gibibytes, size
from protocol.run.membership import why_no_audits
from protocol.run.sizes import exchange_plan
from protocol.run.step_rule import with_sequence_tokens

WRITTEN_BYTES = 2 * 4 + 2
"""Per weight of its slice, a round writes `base` twice and the outer momentum once."""


class FullModelWorkload(LanguageModelWorkload):
    """Our decoder or a wrapped model. Only this workload has audits and differential privacy."""

    def __init__(self, session: Session, options: PeerOptions, *, lifecycle: Lifecycle) -> None:
        super().__init__(session, options, lifecycle=lifecycle)
        self._privacy = PrivacyAccount()
        self._site: OwnSite | None = None

    async def prepare(self) -> None:
        await super().prepare()
        if self._data is not None and isinstance(source := self._data[0], LocalSource):
            self._site = self._new_site(source)
            self._session.announcement.site_note = self._site.note
            self._session.announcement.awaited_site = self._site.awaited

    def _new_site(self, source: LocalSource) -> OwnSite:
        session = self._session
        node = session.node
        assert isinstance(node, StatusNode)
        num_sequences = source.num_local_sequences
        if self._options.noise:
            num_sequences = max(
                noisy_size(num_sequences, path=session.folder / RunFile.NOISY_SIZE),
                session.manifest.inner.step_sequences,
            )
            self._privacy.epoch_sequences = num_sequences
        return OwnSite(
            session.run,
            data=SiteData(
                num_tokens=num_sequences * source.sequence_tokens,
                skipped_fraction=source.skipped_fraction,
                has_noise=bool(self._options.noise),
                max_epochs=self._options.max_epochs,
            ),
            known_sites=node.known_sites,
            progress=session.progress,
            events=session.events,
            is_organisers_own=self._options.is_organisers_own,
        )

    async def new_learner(self) -> FullModelLearner:
        assert self._data is not None
        session = self._session
        await fetch_initial_files(session.manifest, session.node, None, memory_bytes=self._options.memory_bytes)
        if self._options.cluster is not None:  # its ranks are other processes
            await session.compute.run(release_kept_weights)
        recipe = await self.choose(choose_recipe)
        with KEPT_WEIGHTS.keeping():
            await self._check_weights(recipe)
            learner = await session.compute.run(self._build, recipe, *self._data)
        self.note_recipe(recipe)
        return learner

    async def _check_weights(self, recipe: Recipe) -> None:
        """Checking them can take minutes, so the owner can stop it after each file."""
        session = self._session
        manifest = session.manifest
        if not manifest.inner.lora_rank or self._options.cluster is not None:
            return
        shapes = await session.compute.run(model_shapes, manifest, None)
        upload_to = None if recipe.optimizations.num_streamed_layers else recipe.device
        fractions = WeightFiles(shapes, manifest, session.node.store).check(upload_to=upload_to)
        doing = "Checking the weights"
        session.events.weights_progress(doing, fraction := 0.0)
        while fraction < 1.0:
            fraction = await session.compute.run(fractions.__next__)
            session.events.weights_progress(doing, fraction)
        if recipe.optimizations.num_streamed_layers:
            report_streaming(session.events, self._memory.estimate, recipe)

    def _build(self, recipe: Recipe, source: BatchSource, heldout: Tokens) -> FullModelLearner:
        session = self._session
        manifest = session.manifest
        store = session.node.store
        site_manifest = with_sequence_tokens(manifest, source.sequence_tokens)
        backend: Backend
        if (cluster := self._options.cluster) is not None:
            backend = ClusterBackend(site_manifest, cluster=cluster, store=store, recipe=recipe)
        else:
            backend = DeviceBackend(site_manifest, store=store, recipe=recipe)
        if not is_cpu(recipe.device):
            release_freed_memory()  # the model was built in RAM
        learner = FullModelLearner(
            self._options.trainer_type(manifest, backend, heldout=heldout, sequence_tokens=source.sequence_tokens),
            source=source,
            compute=session.compute,
            run=session.run,
            zeros=self._zeros(recipe),
            privacy=self._privacy,
            site=self._site,
        )
        if not (session.run.member.is_trusted or why_no_audits(manifest)):
            learner.prover = Prover(learner, node=session.node, announcement=session.announcement)
        return learner

    def _zeros(self, recipe: Recipe) -> Allocator:
        if not recipe.averages_on_disk:
            return zeros_in_memory
        session = self._session
        rounds_per_day = 86_400 / session.run.round_s
        slice_bytes = WRITTEN_BYTES * session.manifest.num_trained / exchange_plan(session.manifest).num_slices
        written_bytes = round(slice_bytes * rounds_per_day)
        missing_bytes = round(self._memory.estimate.missing_host_bytes())
        session.events.warn(
            "averaging_on_disk",
            "RAM is short, so the averaging state is kept on the disk. That writes up to "
            f"{size(written_bytes)} a day; {gibibytes(missing_bytes)} more free memory would avoid it",
            written_bytes_per_day=written_bytes,
            missing_bytes=missing_bytes,
        )
        return functools.partial(zeros_on_disk, folder=session.node.store.root)

    def tasks(self, learner: Learner) -> Iterator[HeartbeatCallback]:
        assert isinstance(learner, FullModelLearner)
        yield from self.data_and_memory_tasks()
        if not why_no_audits(self._session.manifest):
            yield from self._new_auditor(learner).callbacks

    def _new_auditor(self, learner: FullModelLearner) -> Auditor:
        progress = self._session.progress
        weights = AuditWeights(
            loss=lambda: progress.train_loss or progress.heldout_loss,
            model=learner.audit_model,
            time_fraction=lambda: DEFAULT_CONFIG.defence.audit.time_fraction,
            tokens_per_s=lambda: progress.tokens_per_s if self._session.run.member.is_trusted else 0.0,
        )
        return Auditor(self._session.node, weights, compute=self._session.compute)

    async def release(self) -> None:
        """Raises OutOfMemoryError if memory ran out in the ranks of torchrun, which this peer cannot start again."""
        KEPT_WEIGHTS.release()
        if self._options.cluster is not None:
            await self._session.compute.run(self._options.cluster.unload)

    async def on_pause(self) -> None:
        if KEPT_WEIGHTS.is_keeping:
            await self._session.compute.run(release_kept_weights)

    @property
    def is_privacy_spent(self) -> bool:
        is_needed = self._site is not None and not self._site.has_all_epochs
        return is_needed and bool(self._options.noise) and self._privacy.is_spent(self._session.manifest)

    def privacy(self) -> str:
        if not self._options.noise or self._data is None or not (num_sequences := self._data[0].num_local_sequences):
            return ""
        found, delta = epsilon(
            noise=self._privacy.min_noise,
            num_steps=self._privacy.num_steps,
            step_sequences=self._session.manifest.inner.step_sequences,
            num_sequences=num_sequences,
        )
        if math.isinf(found):
            return "Your text is not protected, because part of the training was without --noise."
        return f"Your text is protected with ε = {found:.2f} and δ = {delta:.1g} per sequence (docs/guides/privacy.md)."
