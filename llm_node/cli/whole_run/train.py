"""A whole run in one terminal, for `llm-node train` and `llm-node demo`.

    prepare (`init`) ─► publish (`bootstrap`) ─► train (`join`) ─► `export`, and compare with the initial model

The peer runs in this process and shows its live panel. The bootstrap node is a child process, so that its checks and its
status page do not hold up training. run_result.py describes the written model. Ctrl-C skips that.
"""

import contextlib
import gc
import shlex
import signal
import sys
import threading
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path

from rich.console import Console

from bootstrap.controls import Controls
from bootstrap.creation.new_run import Drafts
from bootstrap.creation.run_request import RunRequest
from bootstrap.restarting.continuation import IfChanged
from bootstrap.saved_run import continue_or_begin, has_ended, has_trained, wanted_by_train
from llm_node.cli.pasting import repeat_run
from llm_node.cli.preparing import prepare_run
from llm_node.cli.printing import print_event
from llm_node.cli.reports.data_report import export_bar
from llm_node.cli.reports.descriptions import NOT_SAVED, summary_lines
from llm_node.cli.running.report import Report
from llm_node.cli.running.routine_events import is_routine
from llm_node.cli.running.safe_stream import safe_stream
from llm_node.cli.running.terminal import own_peer_link, run_peer
from llm_node.cli.whole_run.child_nodes import ChildNode, ending_all_children
from llm_node.cli.whole_run.friends import friend_lines
from llm_node.cli.whole_run.memory_advice import check_memory
from llm_node.cli.whole_run.run_result import result_lines
from llm_node.results.export import final_fingerprint, why_no_gguf
from llm_node.results.export_check import export_and_check
from llm_node.results.export_folder import check_room, folder_for_run
from llm_node.results.export_options import ExportOptions
from llm_node.results.trained_model import TrainedModel, load_trained
from model.training.choose_precision import refuse_triton
from model.training.early_upload import has_room_for, is_uploaded_early
from node.computing.compute import release_freed_memory
from node.computing.device_choice import (
    gpu_for_early_upload,
    keeping_weights_on_gpu,
    release_kept_weights,
    usable_device,
)
from node.data.disk_estimate import checkpoints_bytes
from node.data.shard_supply import MAX_STORED_BYTES, stored_shards_bytes, take_run_files
from node.events import NodeEvent
from node.peer.little_change import LAST_WEIGHTS_HINT, worse_model_warning
from node.peer.options import PeerOptions
from node.peer.summary import Summary
from node.status.sites import site_line, site_statuses
from node.status.store import stored_records
from node.storage.home import Home, blobs_of, keep_manifest, kept_manifest, peer_home
from node.storage.layout import RunFile
from node.swarm.control_file import ControlFile
from node.units import duration
from protocol.errors import UserError
from protocol.helpers.routine_lines import Routine, routine_if
from protocol.identity import Identity
from protocol.libp2p.addresses import on_this_machine
from protocol.libp2p.process import DaemonConfig
from protocol.run.invitation_link import join_template
from protocol.run.manifest import Manifest
from protocol.run.run_facts import RunFacts
from protocol.run.sizes import deadlines_of

_BOOTSTRAP_EVENTS = (
    "web_page",
    "public_relays",
    "reach",
    "admission",
    "not_approved",
    "earlier_model",
    "notice",
    "disk_error",
    "wandb_started",
    "wandb_failed",
    "log",
)
"""The events of the bootstrap node that the user sees."""
MIN_STAY_S = 10.0
"""A small model is downloaded at once, but a friend needs some heartbeats to learn of it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Hosting:
    """The options of `llm-node bootstrap` with the same names."""

    listen: Sequence[str]
    http: str
    announce: Sequence[str] = ()
    relay: Sequence[str] = ()
    port_mapping: bool = True
    public_relays: bool | None = None
    wandb: str | None = None
    tensorboard: Path | None = None
    share_secrets: bool = False


class LocalRun:
    """A run whose bootstrap node and first peer are on this machine. The constructor prepares it, or finds it in the home.

    The methods raise the same UserErrors as `init`, `bootstrap`, `join` and `export`.

    Args:
        peer: if given, a new run is refused unless this peer has enough memory for it.
        is_verbose: also print the routine lines and events.
    """

    def __init__(
        self,
        home: Home,
        request: RunRequest,
        *,
        hosting: Hosting,
        if_changed: IfChanged = "stop",
        peer: PeerOptions | None = None,
        is_verbose: bool = False,
    ) -> None:
        self._peer = peer
        self._home = home
        self._hosting = hosting
        self._console = Console(file=safe_stream(sys.stdout))
        self._report = Report(self._console, is_verbose=is_verbose)
        self.data_lines: list[str] = []
        """What `init` says about the data and the steps; empty if the run was prepared earlier."""
        self._serves_no_trainers = threading.Event()
        self._serves_no_trainers.set()
        self.manifest = continue_or_begin(
            home,
            wanted_by_train(home, request),
            if_changed=if_changed,
            prepare=lambda: self._prepare(request),
            say=self.say,
        )
        self._folder = home.run(self.manifest.run_id)
        self._report.log_to(self._folder / RunFile.EVENTS)
        repeat_run(self.manifest.run_id)

    def _prepare(self, request: RunRequest) -> Manifest:
        device = self._peer.device if self._peer else "auto"
        manifest, report, warnings = prepare_run(request, self._home, self._on_drafts, device=device)
        self.data_lines = [*report, *warnings]
        # `--keep-skills` has run the model, and has kept as much of it as inference has room for.
        gpu = gpu_for_early_upload(device)
        if gpu is None or not (is_uploaded_early(manifest) and has_room_for(0, gpu)):
            release_kept_weights()
        return manifest

    def _on_drafts(self, drafts: Drafts) -> None:
        if self._peer is not None:
            check_memory(drafts, options=replace(self._peer, is_organisers_own=True))

    def say(self, *lines: str) -> None:
        """See `Report.say`."""
        self._report.say(*lines)

    def publish(self, *, device: str, waiting: ChildNode | None = None) -> NodeEvent:
        """Start the bootstrap node, and return its event `serving`. Call this inside `ending_all_children`.

        Args:
            waiting: see `waiting_bootstrap_node`.
        """
        self.say(Routine("Starting the bootstrap node"))
        node = waiting or ChildNode(["bootstrap"], awaits_arguments=True)
        node.listener = self._on_event
        node.send_arguments(self._bootstrap_arguments(device=device))
        release_freed_memory()
        gc.freeze()  # later collections need not scan the libraries
        published = node.wait_for("serving")
        node.on_failure(self._warn_of_failed_node)
        return published

    def _bootstrap_arguments(self, *, device: str) -> list[str]:
        hosting = self._hosting
        if usable_device(device) == "cpu":  # otherwise the node would repeat our timing and our warning
            device = "cpu"
        return [
            str(self._folder / RunFile.MANIFEST),
            f"--home={self._home.root}",
            f"--http={hosting.http}",
            f"--device={device}",
            *(f"--listen={address}" for address in hosting.listen),
            *(f"--announce={address}" for address in hosting.announce),
            *(f"--relay={address}" for address in hosting.relay),
            "--port-mapping" if hosting.port_mapping else "--no-port-mapping",
            *{None: [], True: ["--public-relays"], False: ["--no-public-relays"]}[hosting.public_relays],
            *([f"--wandb={hosting.wandb}"] if hosting.wandb else []),
            *([f"--tensorboard={hosting.tensorboard}"] if hosting.tensorboard else []),
            *["--share-secrets"] * hosting.share_secrets,
        ]

    def _on_event(self, event: NodeEvent) -> None:
        if event.name in _BOOTSTRAP_EVENTS and (self._report.is_verbose or not is_routine(event)):
            print_event(self._console, event)
        elif event.name == "swarm" and event.fields["has_trainers"]:
            self._serves_no_trainers.clear()
        elif event.name == "swarm":
            self._serves_no_trainers.set()

    def _warn_of_failed_node(self, error: str) -> None:
        self._serves_no_trainers.set()
        self.say(
            f"warning: The bootstrap node has failed ({error}), so no peer can download more data from it. "
            "Press Ctrl-C, and run the same command again."
        )

    def start(self) -> None:
        """Do the same as `llm-node start`."""
        Controls(self._home, self.manifest, Identity.load(self._home.identity)).start()

    def train(self, published: NodeEvent, options: PeerOptions) -> Summary:
        """Train until the run ends.

        Raises:
            KeyboardInterrupt: the user has stopped the peer, which has saved its state.
        """
        home = Home.at(peer_home(self._folder).root)
        store = blobs_of(home.run(self.manifest.run_id))
        keeps_all_shards = stored_shards_bytes(self.manifest) < MAX_STORED_BYTES
        take_run_files(store, blobs_of(self._folder), self.manifest, with_shards=keeps_all_shards)
        config = DaemonConfig(
            initial_peers=[
                *on_this_machine(self._hosting.listen, self.manifest.organiser),
                *published.fields["addresses"],
            ],
            listen=[*{f"{address.rpartition('/')[0]}/0": None for address in self._hosting.listen}],
            port_mapping=self._hosting.port_mapping,
            public_relays=False,  # the bootstrap node on this machine relays for it
        )
        link = own_peer_link(self._home, published.fields["link"])
        handlers = {number: signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)}
        options = replace(options, limits_home=self._home, is_organisers_own=True)
        summary = run_peer(home, config, options, link=link, console=self._console, report=self._report)
        if summary.is_stopped:
            self.say(summary_lines(summary)[0], *[NOT_SAVED] * summary.has_failed_to_save)
            raise KeyboardInterrupt
        for number, handler in handlers.items():  # a closed uvloop leaves its handlers, which ignore the signals
            signal.signal(number, handler)
        release_freed_memory()
        return summary

    @property
    def ends_with_base(self) -> bool:
        """Whether no trained weights have won against those that the run began with."""
        return RunFacts.of_stored(self.manifest, ControlFile(self._folder, self.manifest).read()).ends_with_base

    def load_final(self, *, device: str) -> TrainedModel:
        """The best model in the home."""
        keep_manifest(self._folder, kept_manifest(self._folder))  # other commands take the latest run of the home
        return load_trained(self._home, self.manifest.run_id, device=device)

    def export(self, folder: Path, *, device: str, summary: Summary | None) -> list[str]:
        """Write the final model, and print what it has learnt. `summary` is the result of `train`, if that has run.

        Returns:
            The lines that say how to use the model.
        """
        trained = self.load_final(device=device)
        self.say("", Routine("Exporting the model"))
        peer_loss = summary.heldout_loss_end if summary else None
        _, check = export_and_check(
            trained, folder, ExportOptions(may_round=True), say=self.say, progress_bar=export_bar, peer_loss=peer_loss
        )
        try:
            self.say(f"The model is in {folder}; transformers can load it.")
            initial_loss = summary.initial_loss if summary else None
            if check:
                is_verbose = self._report.is_verbose
                for line in result_lines(check, self._folder, initial_loss=initial_loss, is_verbose=is_verbose):
                    self.say(line)
        except KeyboardInterrupt:
            self.say("", "Skipped the comparison with the initial model; `llm-node evaluate` makes one.")
        gguf = f"For Ollama and llama.cpp: `llm-node export {shlex.quote(f'{folder}-gguf')} --format gguf`"
        if reason := why_no_gguf(trained):
            gguf = f"llm-node cannot export this model for Ollama and llama.cpp: {reason}"
        return [
            "Try it: " + ("`llm-node chat`" if self.manifest.may_have_conversations else "`llm-node generate`"),
            gguf,
        ]

    def serve_final_model(self) -> None:
        """Wait until the other peers have left, because this machine may have the only complete copy of the model."""
        if self._serves_no_trainers.is_set():
            return
        release_kept_weights()
        limit_s = max(deadlines_of(self.manifest).download_s, MIN_STAY_S)
        with contextlib.suppress(KeyboardInterrupt):
            self.say("", f"Staying up to {duration(limit_s)}, so that your friends get the model. Ctrl-C skips this.")
            self._serves_no_trainers.wait(limit_s)


def run_training(
    home: Home,
    request: RunRequest,
    *,
    hosting: Hosting,
    peer: PeerOptions,
    output: Path | None,
    if_changed: IfChanged,
    is_verbose: bool = False,
    waiting: ChildNode | None = None,
) -> None:
    """Do all that `llm-node train` does. Without `output`, the model's folder is named after the run. See `publish` for
    `waiting`."""
    usable_device(peer.device)
    if not peer.compiles:
        refuse_triton()  # also for the answers before and after training
    requested = output or Path(f"{request.name}-model")
    folder_for_run(requested, None, may_rename=output is None)  # preparing the data can take hours
    with ending_all_children(including=waiting), keeping_weights_on_gpu():
        run = LocalRun(home, request, hosting=hosting, if_changed=if_changed, peer=peer, is_verbose=is_verbose)
        run.say(*run.data_lines, "")
        if (had_ended := has_ended(home, run.manifest)) and waiting:
            waiting.terminate()  # the export may need its memory
        final = final_fingerprint(run.load_final(device=peer.device)) if had_ended else ""
        folder = folder_for_run(requested, run.manifest.run_id, may_rename=output is None, final=final)
        home_bytes = 0 if has_trained(home, run.manifest) else checkpoints_bytes(run.manifest)
        check_room(folder, 4 * run.manifest.num_parameters, home=home.root, home_bytes=home_bytes)
        summary = None
        if not had_ended:
            published = run.publish(device=peer.device, waiting=waiting)
            run.say(
                "This private invitation link lets friends join:",
                f"  {join_template(run.manifest).format(link=published.fields['link'])}",
                Routine(""),
            )
            try:
                summary = run.train(published, peer)
            except KeyboardInterrupt:
                run.say(_stop_line(home, run.manifest))
                raise
        else:
            run.say(
                "The run has ended. If a friend has a model to submit, or lacks yours, run `llm-node bootstrap` while "
                "they join. A better model replaces yours, and this command then exports it."
            )
        is_approved = has_ended(home, run.manifest)  # false if the bootstrap node has failed
        if run.ends_with_base:
            run.serve_final_model()
            raise UserError(f"nothing was exported. {worse_model_warning(run.manifest)} {LAST_WEIGHTS_HINT}")
        # Meanwhile, friends can still download the final model.
        advice = run.export(folder, device=peer.device, summary=summary)
        if is_approved:
            run.serve_final_model()
    run_folder = home.run(run.manifest.run_id)
    if lines := [*site_lines(run_folder, run.manifest), *friend_lines(run_folder, run.manifest, summary)]:
        run.say("", *lines)
    if not is_approved:
        run.say(
            "warning: The bootstrap node has not approved this model, so the run has not ended. "
            "Unless training has diverged, run the same command again."
        )
    run.say(routine_if(not lines, ""), *advice)


def _stop_line(home: Home, manifest: Manifest) -> str:
    if has_trained(home, manifest) or ControlFile(home.run(manifest.run_id), manifest).read().approved:
        return "Stopped. The same command continues the run, and `llm-node export FOLDER` writes the best saved model."
    return "Stopped. No training is saved, so the same command starts the run from the beginning."


def site_lines(folder: Path, manifest: Manifest) -> list[str]:
    """With local data, each site's result and the warnings. `folder` is that of the run in the organiser's home."""
    if not manifest.has_local_data:
        return []
    facts = RunFacts.of_stored(manifest, ControlFile(folder, manifest).read())
    sites = site_statuses(stored_records(folder), facts, round=facts.total_rounds, now_s=time.time())
    return [*map(site_line, sites), *(f"warning: {site.problem}" for site in sites if site.problem)]
