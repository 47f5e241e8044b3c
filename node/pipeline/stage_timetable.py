"""When a stage peer may train, and which rounds it repeats. This neither waits nor sends; stage_rounds.py does both.

Only stage 0 reads data. So a stage peer copies the swarm's ledger, but only while micro-batches reach it and its weights have
the earlier training. A stage that has missed much training, or was rebuilt from an old copy, therefore has a smaller ledger.
Then all peers wait, and reduce their ledgers and rounds to those of that stage. They keep their weights, and repeat the rest.

Records are a few seconds old. So the ledger of another stage counts as too small only if that stage is not training.
"""

from node.rounds.timetable import Timetable
from node.swarm.run_state import RunState
from protocol.run.ledger import num_used
from protocol.run.records import LedgerState, StageRecord, of_role
from protocol.run.run_end import planned_rounds
from protocol.run.stages import has_moving_stage, holds_stage, lacks_training, used_by_all, used_by_any

MAX_SKIPPED = 8
"""A stage that got no micro-batch in this many iterations is not being trained."""


class StageTimetable:
    """What a pipeline adds to the `Timetable` of a peer that trains `stage`."""

    def __init__(self, run: RunState, stage: int) -> None:
        self._run = run
        self._stage = stage
        self._num_stages = run.manifest.pipeline.stages
        self._previous = LedgerState()
        """The swarm's ledger at the last poll."""
        self._last_step: tuple[int, float] | None = None
        """The steps of all stage peers together, and the clock's position when that number last changed."""

    def follow_ledger(self, trained_iteration: int) -> None:
        """Copy the swarm's ledger, if this stage has its training."""
        run = self._run
        iteration = max((record.iteration for record in self._holders(0)), default=0)
        is_reached = iteration <= trained_iteration + MAX_SKIPPED
        swarm = self._union([record.ledger for record in self._trainers()])
        if (
            is_reached
            and not run.facts.has_finished_weights
            and not self._lacks(run.facts.trained.state, self._previous)
        ):
            run.facts.add_training(swarm.with_steps_of(LedgerState()))
        self._previous = swarm

    def limit_clock(self, iteration_timeout_s: float) -> None:
        """Let the clock stand still about one timeout after the last step of any stage.

        A run whose length is a time must not use it up while no step succeeds, as with a full disk or a blocked link.
        """
        run = self._run
        if run.clock.started_at_s is None:
            return
        num_steps = run.facts.trained.num_steps + sum(r.ledger.num_steps for r in self._holders() if r.ledger)
        if self._last_step is None or self._last_step[0] != num_steps:
            self._last_step = num_steps, run.clock.position
        num_rounds = iteration_timeout_s / run.round_s
        limit = int(self._last_step[1] + num_rounds) + 0.5  # near the end of a round, the round loop would poll rapidly
        has_time_for_step = limit + num_rounds / 4 < planned_rounds(run.manifest, run.facts.control)
        run.clock.run_until(limit if has_time_for_step and not run.facts.control.last_round else None)

    def must_wait(self, round: int) -> bool:
        """Whether a stage lags or is missing. At the end of the run, the peers of other stages may leave first."""
        run = self._run
        is_last_round_over = run.clock.started_at_s is not None and 0 < run.facts.total_rounds <= run.clock.position
        is_ending = is_last_round_over or run.is_end_agreed or run.is_over(round)
        return self.has_lagging_stage or not (self.has_all_stages or is_ending)

    @property
    def may_resume(self) -> bool:
        """Whether the pipeline is complete, or the run has finished weights."""
        return not self.has_lagging_stage and (self._may_start or self._may_finish)

    def resume(self, timetable: Timetable) -> None:
        """Continue in the highest round of the peers that have waited."""
        if not self._run.has_finished_model:
            timetable.skip_to(max((r.round for r in self._holders() if r.state == "waiting"), default=0))
        self._run.facts.cut_off.reset()
        self._previous = self._union([self._run.facts.trained.state, *(record.ledger for record in self._holders())])
        self._last_step = None

    def has_work_units_before(self, round: int) -> bool:
        """Whether the records of stage 0 show this round, so that their ledgers have all work units before it."""
        return all(record.round >= round for record in self._holders(0))

    def go_back(self, timetable: Timetable) -> bool:
        """If a stage lacks training, reduce this peer's ledger and round to what all have. Returns whether the ledger shrank."""
        run = self._run
        if run.facts.has_ended or not self.has_all_stages:
            return False
        if has_moving_stage(run.directory.all_records.values(), run.manifest.stages):
            return False  # its next machine may have a checkpoint with the missing training
        own = run.facts.trained.state
        common = used_by_all(self._ledgers().values())
        # The other stages copy the ledger with a delay. A peer is not ahead if its stage is being trained with as much.
        replicas = self._union([r.ledger for r in self._trainers(self._stage)])
        if not (self.has_lagging_stage or (self._lacks(common, own) and self._lacks(replicas, own))):
            return False
        units = run.facts.ledger.units
        others = [(num_used(record.ledger or LedgerState(), units), record.round) for record in self._holders()]
        max_units, its_round = max([(run.facts.trained.num_used, timetable.round), *others])
        # The round shrinks in the same proportion as the largest ledger.
        timetable.go_back_to(its_round * num_used(common, units) // max(max_units, 1))
        was_finished = run.facts.has_finished_weights
        run.load_weights(used_by_all([own, common]).with_steps_of(own))
        return was_finished or run.facts.trained.num_used < num_used(own, units)

    @property
    def has_lagging_stage(self) -> bool:
        """Whether a stage with peers lacks the training of another, and is not catching up."""
        run = self._run
        if run.facts.has_ended:
            return False
        ledgers = self._ledgers()
        for stage, ledger in ledgers.items():
            training = [r.ledger for r in self._trainers(stage) if r.ledger is not None and not r.end.is_finished]
            # A replica stands in for this peer only if it has more training.
            min_units = run.facts.trained.num_used + 1 if stage == self._stage else 0
            is_training = any(num_used(state, run.facts.ledger.units) >= min_units for state in training)
            if not is_training and self._lacks(ledger, *ledgers.values()):
                return True
        return False

    @property
    def _may_start(self) -> bool:
        """Stage 0 starts the clock, and the others take it over. Clocks that start separately could stay rounds apart."""
        has_clock = any(record.run_started_at_s is not None for record in self._trainers(0))
        return self.has_all_stages and (self._stage == 0 or has_clock)

    @property
    def _may_finish(self) -> bool:
        """A stage that is being loaded may turn out to lack training, so finished weights wait for it."""
        records = of_role(StageRecord, self._run.directory.neighbours).values()
        loading = {record.stage for record in records if record.state == "joining"}
        is_settled = self._run.facts.has_ended or loading.issubset(self._ledgers())
        return self._run.has_finished_model and is_settled

    @property
    def has_all_stages(self) -> bool:
        """Whether every stage has a peer."""
        return {self._stage, *(record.stage for record in self._holders())}.issuperset(range(self._num_stages))

    def _holders(self, stage: int | None = None) -> list[StageRecord]:
        """The other peers of this stage, or of all stages."""
        records = self._run.directory.neighbours.values()
        return [record for record in records if holds_stage(record) and stage in (None, record.stage)]

    def _trainers(self, stage: int | None = None) -> list[StageRecord]:
        """The `_holders` that do not wait."""
        return [record for record in self._holders(stage) if record.state == "training"]

    def _ledgers(self) -> dict[int, LedgerState]:
        """For each stage that has peers, the union of their ledgers."""
        found = {stage: [record.ledger for record in self._holders(stage)] for stage in range(self._num_stages)}
        found[self._stage].append(self._run.facts.trained.state)
        return {stage: self._union(states) for stage, states in found.items() if states}

    def _union(self, states: list[LedgerState | None]) -> LedgerState:
        return used_by_any(states, self._run.facts.ledger.units)

    def _lacks(self, ledger: LedgerState, *others: LedgerState) -> bool:
        return lacks_training(ledger, others, self._run.facts.ledger.units)
