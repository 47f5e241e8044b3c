"""Acts out a story with real peers and a real bootstrap node, each on a simulated machine."""

import asyncio
import contextlib
import inspect
import random
import shutil
import string
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from bootstrap.amendments.amending import AmendOptions
from bootstrap.controls import Controls
from bootstrap.creation.run_length import RunLength
from bootstrap.data.more_data import prepare_more
from bootstrap.serve import ServeOptions, serve
from llm_node.results.assemble import assemble, choose_checkpoint, weights_in_checkpoint
from model.data.reading.options import DEFAULT_READING
from node.checkpoints.approved import read_approved
from node.computing.compute import Compute
from node.events import EventLog, NodeEvent
from node.limits import own_pause
from node.limits.monitor import LimitsMonitor
from node.peer.lifecycle import PeerState
from node.peer.options import PeerOptions
from node.pipeline.machine import new_peer
from node.status.sites import ALL_SPENT
from node.storage.home import Home, blobs_of, keep_manifest
from node.swarm.control_file import ControlFile
from node.swarm.swarm_node import LocalResources
from protocol.deadlines import DAY_S
from protocol.discovery.directory import validate_entry
from protocol.errors import LlmNodeError, UserError
from protocol.identity import Identity, PeerId
from protocol.run.control import Control
from protocol.run.invitations import Ticket
from protocol.simulated.links import LinkSpec
from protocol.simulated.network import MemoryNetwork, MemoryTransport
from tests.faults.facts import HeldLoss, Life, Steps, TrueHistory, Weights
from tests.faults.machines import MachineLoop, SimulatedMachine, SimulatedProcess, patch
from tests.faults.runs import STEP_TOKENS
from tests.faults.script import ToyScript
from tests.faults.story import ORGANISER_NAME, Action, Story, sentence
from tests.node.limits.fakes import FakeSensors
from tests.node.runs import Run
from tests.node.virtual_swarm import Room, StepCompute, VirtualCompute
from tests.protocol.samples import ORGANISER, ticket

LATENCY_S = 0.01
BYTES_PER_S = 1e7
CALL_S = 0.05
WAIT_FOR_S = 70.0
"""The action `wait_for` gives up after this time."""
HAND_OVER_S = 45.0
"""An owner presses Ctrl-C again after this time, which skips the hand-over."""
STOP_S = 30.0
"""The node must then end within this time."""
IDLE_S = 240.0
"""Without faults, a run that takes no step for this long, and does not end, hangs."""
SITE_REPORT_S = 10.0
"""The organiser's terminal needs a few heartbeats to report on the site that has left last."""
ADVICE_S = 30.0
MAX_CALM_S = 1500.0
NUM_ATTEMPTS = 2
"""How often the owners run their commands after the faults. A rollback, say, may arrive just as a peer leaves."""
_ROUTINE = {"step", "checkpoint_saved", "serving", "back_up_key", "weights_progress"}
"""Events that are left out of the trace."""


class StoryWorld:
    """The machines, the network and the owners. Each action of story.py is a method.

    Args:
        folder: where the homes are made.
    """

    def __init__(self, story: Story, run: Run, *, folder: Path, loop: MachineLoop) -> None:
        self.story = story
        self.run = run
        self.manifest = run[0].manifest
        self.loop = loop
        self.history = TrueHistory()
        self.trace: list[str] = []
        self.on_end: Callable[[Life], None] = lambda life: None
        """Called when a node has ended by itself, or after Ctrl-C."""
        self.on_second: Callable[[], None] = lambda: None
        self.machines = {
            name: SimulatedMachine(name=name, home=folder / name) for name in (ORGANISER_NAME, *story.peers)
        }
        self.running: dict[str, Life] = {}
        self.calm_since_s: float | None = None
        self.vanished: set[str] = set()
        self.paused: set[str] = set()
        self._folder = folder
        self._network = MemoryNetwork(link=LinkSpec(latency_s=LATENCY_S, bytes_per_s=BYTES_PER_S), links=self._link)
        self._cut_off: list[str] = []
        self.num_lost_homes: Counter[str] = Counter()
        self._machine_of: dict[PeerId, SimulatedMachine] = {}
        self._num_events: Counter[str] = Counter()
        self._stepped_s = 0.0
        self._faulty_s: dict[str, float] = {}
        """When each machine last had a fault."""
        self._last_kill_s = 0.0

    async def play(self) -> None:
        """Go through the story, and then through a time without faults."""
        for name, peer in self.story.peers.items():
            letters = random.Random(name).choices([name, name.upper()], k=peer.num_chars)
            self._site_data(name).write_text("".join(letters))
        counting = asyncio.create_task(self._count_seconds())
        self.start(ORGANISER_NAME)
        await asyncio.sleep(1.0)
        for action in self.story.actions:
            await self._act(action)
        await self.calm_down()
        counting.cancel()

    async def calm_down(self) -> None:
        """End all faults. Every owner runs the same command again, and the organiser finishes a run that has no end."""
        self.note("=== all faults end")
        for name in self.machines:
            self.wake(name)
            self.free_disk(name)
            self.fast_uplink(name)
            self.set_clock(name, 0.0)
        for name in sorted(self.paused):
            self.resume(name)
        self.heal()
        self.start(ORGANISER_NAME)
        await asyncio.sleep(4.0)
        # After its clock has jumped ahead, a node may keep its old time for a minute. Until then, new nodes cannot see it.
        while any(life.process.clock.has_unconfirmed_jump for life in self.running.values()):  # noqa: ASYNC110
            await asyncio.sleep(4.0)
        self.calm_since_s = self.loop.true_s
        await self._run_to_the_end(began_s=self.calm_since_s)
        if self.manifest.has_local_data:
            await asyncio.sleep(SITE_REPORT_S)

    # ---- what the invariants ask

    @property
    def peers_running(self) -> list[str]:
        return [name for name in self.running if name != ORGANISER_NAME]

    @property
    def control(self) -> Control:
        """The control record in the organiser's home."""
        return ControlFile(self.run_folder(ORGANISER_NAME), self.manifest).read()

    def healthy_s(self, name: str) -> float:
        """For how long a node has been running without a fault of its machine."""
        life = self.running.get(name)
        return 0.0 if life is None else self.loop.true_s - max(life.began_s, self._faulty_s.get(name, 0.0))

    def run_folder(self, name: str) -> Path:
        return Home.at(self.machines[name].home).run(self.manifest.run_id)

    def organisers_model(self) -> Weights | None:
        """What the organiser would export now."""
        folder = self.run_folder(ORGANISER_NAME)
        with contextlib.suppress(UserError):
            return assemble(self.manifest, folder, blobs_of(folder))[0]
        return None

    def saved_model(self, life: Life) -> Weights | None:
        """What the owner of a peer with a full model would export now."""
        assert life.peer is not None
        assert life.peer.learner is not None
        with contextlib.suppress(UserError):
            saved, _ = choose_checkpoint(self.manifest, self.run_folder(life.name))
            return None if saved is None else weights_in_checkpoint(self.manifest, saved, life.peer.learner.flat)
        return None

    def note(self, text: str) -> None:
        """Add a line to the trace."""
        self.trace.append(f"{self.loop.true_s:7.1f} {text}".replace(str(self._folder), ""))

    # ---- actions

    async def wait(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def wait_for(self, event: str) -> None:
        """This also ends if no peer is awake, or if the run ends without the event."""
        num_before, deadline_s = self._num_events[event], self.loop.true_s + WAIT_FOR_S
        while self._num_events[event] == num_before and self.loop.true_s < deadline_s:
            if all(self.machines[name].asleep_since_s is not None for name in self.peers_running):
                return
            await asyncio.sleep(0.2)

    def start(self, name: str) -> None:
        self.wake(name)
        if name in self.running or name in self.vanished:
            return
        seed = f"{name}{self.num_lost_homes[name]}".encode().ljust(32, b".")
        identity = ORGANISER if name == ORGANISER_NAME else Identity.generate(seed)
        machine = self._machine_of[identity.peer_id] = self.machines[name]
        self._make_home(name)
        life = self.running[name] = Life(
            process=SimulatedProcess(machine, self.loop),
            peer_id=identity.peer_id,
            is_trusted=name == ORGANISER_NAME or self.story.peers[name].invitation != "public",
            began_s=self.loop.true_s,
            had_full_disk=machine.is_disk_full,
        )
        self.history.lives.append(life)
        self._split_network()
        task = life.process.call(asyncio.create_task, self._live(life, identity))
        life.stop = task.cancel
        task.add_done_callback(lambda _: self._end(life))

    async def stop(self, name: str) -> None:
        self.wake(name)
        if (life := self.running.get(name)) is None:
            return
        life.is_stopped = True
        since_kill_s = self.loop.true_s - self._last_kill_s
        life.healthy_at_stop_s = min(since_kill_s, *map(self.healthy_s, {ORGANISER_NAME, *self.running}))
        is_joining = life.peer is None or life.peer.lifecycle.state is PeerState.JOINING
        life.process.call(life.stop if life.peer is None or is_joining else life.peer.stop)
        if life.peer is not None and not await self._ends_within(name, HAND_OVER_S):
            life.process.call(life.peer.hand_over.skip)
        if not await self._ends_within(name, STOP_S):
            life.errors.append(TimeoutError(f"the node still runs {STOP_S:.0f} s after the last Ctrl-C"))
            self.on_end(life)
            self.kill(name)

    async def _ends_within(self, name: str, limit_s: float) -> bool:
        deadline_s = self.loop.true_s + limit_s
        while name in self.running and self.loop.true_s < deadline_s:  # noqa: ASYNC110
            await asyncio.sleep(0.2)
        return name not in self.running

    def kill(self, name: str) -> None:
        if (life := self.running.pop(name, None)) is not None:
            life.process.is_killed = True
            self._last_kill_s = self.loop.true_s
            if life.peer_id in self._network.transports:
                self._network.crash(life.peer_id)

    def vanish(self, name: str) -> None:
        self.kill(name)
        self.vanished.add(name)

    def pause(self, name: str) -> None:
        self._make_home(name)
        own_pause.pause(Home.at(self.machines[name].home).pause)
        self.paused.add(name)

    def resume(self, name: str) -> None:
        own_pause.resume(Home.at(self.machines[name].home).pause)
        self.paused.discard(name)

    def end_script(self, name: str) -> None:
        if (life := self.running.get(name)) is not None and life.script is not None:
            life.script.end()

    def suspend(self, name: str) -> None:
        if self.machines[name].asleep_since_s is None:
            self.machines[name].asleep_since_s = self.loop.true_s
            self._split_network()

    def wake(self, name: str) -> None:
        if self.machines[name].asleep_since_s is not None:
            self.loop.wake(self.machines[name])
            self._split_network()

    def partition(self, names: list[str]) -> None:
        self._cut_off = names
        self._split_network()

    def heal(self) -> None:
        self.partition([])

    def set_clock(self, name: str, error_s: float) -> None:
        self.machines[name].clock_error_s = error_s

    def fill_disk(self, name: str) -> None:
        self.machines[name].is_disk_full = True
        if name in self.running:
            self.running[name].had_full_disk = True

    def free_disk(self, name: str) -> None:
        self.machines[name].is_disk_full = False

    def slow_uplink(self, name: str, bytes_per_s: float) -> None:
        self.machines[name].uplink_bytes_per_s = bytes_per_s
        self._network.link = self._link  # this also changes the speed of queued data

    def fast_uplink(self, name: str) -> None:
        self.machines[name].uplink_bytes_per_s = None
        self._network.link = self._link

    def lose_home(self, name: str) -> None:
        """The organiser has a copy of the key. A volunteer gets a new one."""
        records = [ControlFile(self.run_folder(peer), self.manifest).read_signed() for peer in self.story.peers]
        if name == ORGANISER_NAME and not any(records):
            raise UserError("no peer knows the run yet")
        self.kill(name)
        shutil.rmtree(self.machines[name].home, ignore_errors=True)
        self.num_lost_homes[name] += 1
        self.paused.discard(name)
        self.history.saved_losses = [saved for saved in self.history.saved_losses if saved.name != name]
        self._make_home(name)

    def amend_lr(self, lr: float) -> None:
        self._amend(AmendOptions(lr=lr))

    def amend_pace(self, round_s: Any) -> None:
        self._amend(AmendOptions(round_s=round_s))

    def amend_length(self, length: int, unit: str) -> None:
        lengths = {
            "steps": RunLength(tokens=length * STEP_TOKENS),
            "seconds": RunLength(days=(length - 0.1) / DAY_S),
            "epochs": RunLength(epochs=length),
        }
        self._amend(AmendOptions(length=lengths[unit]))

    def amend_data(self) -> None:
        """The new text is Python code like the old one, so that losses from before and after can be compared."""
        path = self._folder / f"more-{len(self.trace)}.txt"
        path.write_text(inspect.getsource(string))

        def prepare(controls: Controls) -> AmendOptions:
            private = controls.home.private_folder(controls.manifest)
            return AmendOptions(data=prepare_more(controls, [str(path)], private=private, reading=DEFAULT_READING)[0])

        self._amend(self._command(prepare))

    def rollback(self, num_checkpoints: int) -> None:
        kept = [
            checkpoint for checkpoint in read_approved(self.run_folder(ORGANISER_NAME)) if not checkpoint.is_discarded
        ]
        round = kept[-1 - num_checkpoints :][0].approved.round if kept else None
        self._command(lambda controls: controls.roll_back(round))

    def finish(self) -> None:
        if ORGANISER_NAME not in self.running:
            raise UserError("the bootstrap node does not run")
        self._command(lambda controls: controls.finish_if_idle() or controls.finish(in_s=None))

    # ---- owners

    async def _act(self, action: Action) -> None:
        kind, *values = action
        self.note(f">>> {sentence(action)}")
        try:
            if (waiting := getattr(self, kind)(*values)) is not None:
                await waiting
        except LlmNodeError as error:
            self.note(f"    refused: {error}")

    def _command(self, function: Callable[[Controls], Any]) -> Any:
        """Run one of the organiser's commands."""
        machine = self.machines[ORGANISER_NAME]
        if machine.asleep_since_s is not None:
            raise UserError("the organiser's machine sleeps")
        process = SimulatedProcess(machine, self.loop)
        return process.call(function, Controls(Home.at(machine.home), self.manifest, ORGANISER, unix_time=time.time))

    def _amend(self, options: AmendOptions) -> None:
        self._command(lambda controls: controls.amend(options, is_node_running=ORGANISER_NAME in self.running))

    def _is_settled(self, name: str) -> bool:
        """Whether the owner of a peer has no reason to run it again."""
        if name in self.vanished:
            return True
        if not self.control.has_ended or self.organisers_model() is None:
            return False
        last = next((life for life in reversed(self.history.lives) if life.name == name), None)
        if last is None or last.summary is None or last.peer is None:
            return last is not None and last.began_s >= (self.calm_since_s or 0.0)
        seen, control = last.peer.session.run.facts.control, self.control
        is_same_run = (seen.num_rollbacks, seen.num_length_changes) == (
            control.num_rollbacks,
            control.num_length_changes,
        )
        return is_same_run and (last.summary.is_approved or last.summary.has_missed_end)

    async def _run_to_the_end(self, *, began_s: float) -> None:
        num_starts: Counter[str] = Counter()
        while self.loop.true_s < min(max(began_s, self._stepped_s) + IDLE_S, began_s + MAX_CALM_S):
            for name in self.story.peers:
                if name not in self.running and num_starts[name] < NUM_ATTEMPTS and not self._is_settled(name):
                    num_starts[name] += 1
                    self.start(name)
            if not self.peers_running:
                return
            await asyncio.sleep(2.0)
            control = self.control
            length = control.length(self.manifest)
            has_length = length.total_tokens or length.total_s or length.total_epochs
            if not (has_length or control.last_round or control.has_ended) and self._stepped_s > began_s + 10.0:
                await self._act(("finish",))
            if self.loop.true_s > began_s + ADVICE_S:
                await self._follow_advice()

    async def _follow_advice(self) -> None:
        """The organiser starts a run that waits for more peers than will come, ends one whose sites are all spent, and
        gives up weights that no peer has."""
        life = self.running.get(ORGANISER_NAME)
        told = " ".join(event.text for event in life.events) if life else ""
        if self.control.awaits_peers(self.manifest) and "`llm-node start`" in told:
            self.note(">>> the organiser runs `start`")
            self._command(Controls.start)
        elif ALL_SPENT.text in told and not self.control.last_round and self.loop.true_s > self._stepped_s + ADVICE_S:
            await self._act(("finish",))
        elif life and self._lacks_weights(life):
            self.note(">>> the organiser runs `rollback --to-start`")
            self._command(Controls.roll_back_to_start)

    def _lacks_weights(self, organiser: Life) -> bool:
        """Whether its node has said so, and no peer has trained since the owners have run their commands again."""
        is_told = any(event.name == "weights_lost" for event in organiser.events)
        has_trained = self._stepped_s > (self.calm_since_s or 0.0)
        return is_told and not has_trained and self.control.approved is not None and self.organisers_model() is None

    # ---- nodes

    def _make_home(self, name: str) -> None:
        """A new home has the run's files, except for one that the organiser restores from the peers."""
        folder = self.run_folder(name)
        if (folder / "blobs").exists():
            return
        if name == ORGANISER_NAME and self.num_lost_homes[name]:
            blobs_of(folder)
            ControlFile(folder, self.manifest).set_awaited(True)
        else:
            shutil.copytree(self.run[1].root, folder / "blobs")
        keep_manifest(folder, self.run[0])

    async def _live(self, life: Life, identity: Identity) -> None:
        events, folder = EventLog(), self.run_folder(life.name)
        events.listen(lambda event: self._observe(life, event))
        transport = MemoryTransport(self._network, identity.peer_id, validator=validate_entry, clock=life.process.clock)
        patch(
            transport.incoming, "accept", life.process.call
        )  # otherwise its handlers would run in the caller's process
        invited = None if life.name == ORGANISER_NAME else self._ticket(life.name)
        try:
            async with transport:
                resources = LocalResources(
                    identity=identity,
                    certificate=None if invited is None else invited.certify(identity.peer_id),
                    transport=transport,
                    store=blobs_of(folder),
                    events=events,
                    folder=folder,
                    clock=life.process.clock,
                )
                await (self._serve(resources) if invited is None else self._train(life, resources))
        except Exception as error:
            life.errors.append(error)

    async def _serve(self, resources: LocalResources) -> None:
        home, compute = Home.at(self.machines[ORGANISER_NAME].home), VirtualCompute(seconds_per_call=CALL_S)
        await serve(home, self.run[0], resources, compute=compute, options=ServeOptions(name=ORGANISER_NAME))

    async def _train(self, life: Life, resources: LocalResources) -> None:
        planned = self.story.peers[life.name]
        if self.manifest.kind == "custom":
            life.script = ToyScript(step_s=planned.step_s, step_samples=STEP_TOKENS, seed=len(self.history.lives))
            self.loop.create_task(life.script.train())
        options = PeerOptions(
            name=life.name,
            threads=1,
            precision="fp32",
            script=life.script,
            local_data=self._site_data(life.name) if planned.num_chars else None,
            max_epochs=planned.max_epochs,
        )
        monitor = None
        if ("pause", life.name) in self.story.actions:  # it takes time to poll
            monitor = LimitsMonitor(Home.at(self.machines[life.name].home), resources.events, sensors=FakeSensors())
        async with monitor.running() if monitor else contextlib.nullcontext():
            life.peer = new_peer(
                self.run[0], resources, compute=self._compute(life.name), options=options, monitor=monitor
            )
            life.summary = await life.peer.run()

    def _site_data(self, name: str) -> Path:
        """It is outside the home, so a site that has lost its home returns with the same data."""
        return self._folder / f"{name}.txt"

    def _compute(self, name: str) -> Compute:
        planned = self.story.peers[name]
        return StepCompute(planned.step_s, CALL_S, room=Room(planned.room))

    def _ticket(self, name: str) -> Ticket:
        invitation = self.story.peers[name].invitation
        if invitation == "public":
            return ticket(name, kind="public", run=self.manifest.run_id)
        return ticket(name) if invitation == "own" else ticket()

    def _end(self, life: Life) -> None:
        if life.process.is_killed:
            return
        life.process.is_killed = True  # its remaining tasks end with the process
        life.ended_s = self.loop.true_s
        del self.running[life.name]
        self.on_end(life)

    def _observe(self, life: Life, event: NodeEvent) -> None:
        life.events.append(event)
        self._num_events[event.name] += 1
        if event.name not in _ROUTINE:
            self.note(f"    {life.name}: {event.name}: {event.text or event.fields}")
        if event.name == "step":
            self._stepped_s = self.loop.true_s
        elif event.name == "approved" and (model := self.organisers_model()) is not None:
            self.history.approved.append({name: tensor.clone() for name, tensor in model.items()})
        elif event.name in ("heldout_loss", "finished") and life.is_trusted and life.peer is not None:
            if (loss := event.fields["loss"]) is not None:
                num_rollbacks = life.peer.session.announcement.num_rollbacks
                if self.manifest.stages:
                    steps = self.history.steps_of_stages()
                else:
                    steps = Steps() if life.peer.learner is None else self.history.steps_of(life.peer.learner.state)
                now_s = self.loop.true_s
                held = HeldLoss(name=life.name, at_s=now_s, loss=loss, num_rollbacks=num_rollbacks, steps=steps)
                (self.history.saved_losses if event.name == "finished" else life.unsaved).append(held)
        elif event.name == "checkpoint_saved":
            self.history.saved_losses += life.unsaved
            life.unsaved.clear()

    async def _count_seconds(self) -> None:
        while True:
            await asyncio.sleep(1.0)
            awake = [life for life in self.running.values() if life.process.machine.asleep_since_s is None]
            states = [peer.lifecycle.state for life in awake for peer in life.trainers]
            self.history.training_s += PeerState.TRAINING in states
            if any(life.peer for life in awake):
                self.history.online_at_s.append(self.loop.true_s)
            self.on_second()
            for name, life in self.running.items():
                machine = self.machines[name]
                has_wrong_time = machine.clock_error_s or life.process.clock.has_unconfirmed_jump
                is_away = life not in awake or life.is_stopped or name in self._cut_off or name in self.paused
                if is_away or has_wrong_time or machine.is_disk_full or machine.uplink_bytes_per_s:
                    self._faulty_s[name] = self.loop.true_s
            for name in self.machines:
                if not (self.healthy_s(name) and self.healthy_s(ORGANISER_NAME)):
                    self.history.unwatched_at_s[name].append(self.loop.true_s)

    # ---- the network

    def _link(self, source: PeerId, target: PeerId) -> LinkSpec:
        machine = self._machine_of.get(source)  # a node may dial an id that belongs to no machine
        bytes_per_s = None if machine is None else machine.uplink_bytes_per_s
        return LinkSpec(latency_s=LATENCY_S, bytes_per_s=bytes_per_s) if bytes_per_s else self._network.default_link

    def _split_network(self) -> None:
        """A sleeping machine is cut off from all others."""
        sleeping = [peer for peer, machine in self._machine_of.items() if machine.asleep_since_s is not None]
        cut_off = [peer for peer, machine in self._machine_of.items() if machine.name in self._cut_off]
        if sleeping or cut_off:
            self._network.partition(cut_off, *([peer] for peer in sleeping))
        else:
            self._network.heal()
