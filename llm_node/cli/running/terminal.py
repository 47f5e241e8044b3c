"""Runs `llm-node bootstrap` and `llm-node join` in a terminal: event loop, signals and output.

After Ctrl-C, SIGTERM or a closed terminal (SIGHUP) a peer drops the step in progress, saves its state, hands over its
training, and leaves. Before training has begun, the command ends at once. A second Ctrl-C skips the hand-over, but not
the checkpoint. A third one ends the command at once.

A script that hosts its run starts the bootstrap node in the same way, and reads the lines of `print_for_host`.
"""

import asyncio
import contextlib
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Coroutine, Iterator, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any

import uvloop
from rich.console import Console
from rich.live import Live
from rich.text import Text

from bootstrap.controls import Controls
from bootstrap.restarting.run_opening import ManifestSource
from bootstrap.serve import ServeOptions, serve_run
from llm_node.cli.options import IS_RESTART
from llm_node.cli.pasting import has_command, pasteable, repeat_run
from llm_node.cli.printing import RoundFilter, print_for_script, print_json, print_message
from llm_node.cli.reports.descriptions import (
    host_lines,
    limits_line,
    run_lines,
    summary_lines,
    traffic_lines,
)
from llm_node.cli.running.live import LiveView
from llm_node.cli.running.progress_log import ProgressLog
from llm_node.cli.running.report import Report
from llm_node.cli.running.safe_stream import safe_stream
from node.choose_devices import open_cluster
from node.events import EventLog, LogToEvents, NodeEvent
from node.join import join
from node.limits.monitor import LimitsMonitor
from node.limits.settings import Limits
from node.peer.lifecycle import PeerState
from node.peer.options import PeerOptions
from node.peer.peer import Participant
from node.peer.summary import Summary
from node.storage.home import Home, kept_manifest
from node.units import time_use_text
from protocol.errors import LlmNodeError, first_leaf
from protocol.helpers.routine_lines import routine_if
from protocol.identity import Identity
from protocol.libp2p.addresses import on_this_machine
from protocol.libp2p.process import DaemonConfig
from protocol.run.invitation_link import InvitationLink

_POLL_S = 1.0


def run_bootstrap(
    home: Home, source: ManifestSource, config: DaemonConfig, options: ServeOptions, *, as_json: bool, script: int = 0
) -> None:
    """Run a bootstrap node until a signal arrives. `script` is the process id of a user's script that has started it."""
    console = Console(file=safe_stream(sys.stdout))
    view = BootstrapView(console)

    async def main(events: EventLog) -> None:
        this = asyncio.current_task()
        assert this is not None
        _on_signals(this.cancel)
        with contextlib.suppress(asyncio.CancelledError), contextlib.nullcontext() if as_json or script else view:
            await serve_run(home, source, config, options, events=events)

    def name_run(event: NodeEvent) -> None:
        if event.name == "serving":
            repeat_run(event.fields["run"])

    with _event_log() as events:
        events.listen(name_run)
        if script:
            end_with_script(script)
            events.listen(partial(print_for_host, console, home, config.listen))
        else:
            events.listen(partial(print_json, console) if as_json else view)
        _run(main(events))


def run_join(
    home: Home, config: DaemonConfig, options: PeerOptions, *, link: InvitationLink | None, as_json: bool
) -> None:
    """Take part in a run until it ends or a signal arrives, and print a summary."""
    console = Console(file=safe_stream(sys.stdout))
    if options.script is not None:
        options.script.leave_with_script()
    summary = run_peer(home, config, options, link=link, console=console, as_json=as_json)
    if not as_json and options.script is None:
        _print_lines(console, summary_lines(summary))
    if summary.is_replaced:
        os.environ[IS_RESTART] = "1"
        os.execv(sys.executable, [sys.executable, *sys.orig_argv[1:]])  # the same command joins the new run


def run_peer(
    home: Home,
    config: DaemonConfig,
    options: PeerOptions,
    *,
    link: InvitationLink | None,
    console: Console,
    as_json: bool = False,
    report: Report | None = None,
) -> Summary:
    """Take part in a run until it ends or a signal arrives, and show the progress. `report` is that of `train`."""
    has_lines = not as_json and options.script is None
    view_type = LiveView if console.is_terminal else ProgressLog
    view = view_type(console, is_brief=report is not None and not report.is_verbose) if has_lines else None

    async def main(events: EventLog) -> Summary:
        monitor = LimitsMonitor(options.limits_home or home, events)
        async with monitor.running():
            while (summary := await take_part(events, monitor)).is_out_of_quota:
                events.detail("summary", **asdict(summary))
                if has_lines:
                    _print_lines(console, summary_lines(summary))
        return summary

    async def take_part(events: EventLog, monitor: LimitsMonitor) -> Summary:
        this = asyncio.current_task()
        assert this is not None
        _on_signals(this.cancel)  # until `on_start` has a peer that can leave properly
        async with contextlib.AsyncExitStack() as stack:

            async def on_start(peer: Participant) -> None:
                repeat_run(peer.manifest.run_id)
                _on_signals(lambda: _leave(peer, this, events), hurry=lambda: _skip_hand_over(peer, events))
                if view is not None:
                    _describe_run(console, peer, report=report, monitor=monitor, events=events)
                    await stack.enter_async_context(view.showing(peer))

            return await join(home, config, options, link=link, events=events, monitor=monitor, on_start=on_start)

    with _event_log() as events, open_cluster(options) as cluster:
        options = replace(options, cluster=cluster)
        events.listen(
            view or (partial(print_json, console) if as_json else RoundFilter(partial(print_for_script, console)))
        )
        summary = _run(main(events))
        events.detail("summary", **asdict(summary))
    if has_lines:
        _print_lines(console, [f"Time: {time_use_text(summary.time_s)}"])
    return summary


def _describe_run(
    console: Console, peer: Participant, *, report: Report | None, monitor: LimitsMonitor, events: EventLog
) -> None:
    """Say what the run asks of this machine. The organiser's own peer has no traffic to state until it has a partner."""
    manifest, facts = peer.manifest, peer.session.run.facts
    if report is None:
        _print_lines(console, [*run_lines(manifest, facts.control), limits_line(monitor.limits)])
        return
    limits = routine_if(monitor.limits == Limits(), limits_line(monitor.limits))
    report.say(*host_lines(manifest, facts.control), limits)
    is_traffic_stated = False

    def state_traffic(event: NodeEvent) -> None:
        nonlocal is_traffic_stated
        if not is_traffic_stated and event.name == "exchange" and event.fields["partner"]:
            is_traffic_stated = True
            _print_lines(console, traffic_lines(manifest, facts.control))

    events.listen(state_traffic)


def _print_lines(console: Console, lines: list[str]) -> None:
    """Print lines, which are wrapped between words only in a terminal, and only if they have no command."""
    for line in lines:
        is_unbroken = has_command(line) or not console.is_terminal
        console.print(pasteable(line), markup=False, highlight=False, soft_wrap=is_unbroken)


@contextlib.contextmanager
def _event_log() -> Iterator[EventLog]:
    """An event log that also receives the messages of `logging`, which would otherwise appear on standard error."""
    if logging.lastResort is not None:
        logging.lastResort.flush()  # the warnings so far must not wait until the node ends
    events = EventLog()
    handler = LogToEvents(events)
    logging.getLogger().addHandler(handler)
    try:
        yield events
    finally:
        logging.getLogger().removeHandler(handler)


def _leave(peer: Participant, joining: asyncio.Task[Any], events: EventLog) -> None:
    """Save the state and leave the run."""
    if peer.lifecycle.state is PeerState.JOINING:
        joining.cancel()
    else:
        events.info("leaving", "Saving and leaving")
        peer.stop()


def _skip_hand_over(peer: Participant, events: EventLog) -> bool:
    if is_skipped := peer.hand_over.skip():
        events.info("hand_over_skipped", "Leaving as soon as the checkpoint is saved; Ctrl-C again quits at once")
    return is_skipped


def _on_signals(leave: Callable[[], object], *, hurry: Callable[[], bool] = lambda: False) -> None:
    """Call `leave` at the first signal. After that, Ctrl-C calls `hurry`, and ends the process at once if that returns
    False. The other signals are ignored, because a closing terminal sends SIGHUP twice."""
    is_leaving = False

    def on_signal(number: signal.Signals) -> None:
        nonlocal is_leaving
        if not is_leaving:
            is_leaving = True
            leave()
        elif number == signal.SIGINT and not hurry():
            Console(file=safe_stream(sys.stdout)).show_cursor()  # the live panel has hidden the cursor
            os._exit(130)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # it is ignored under `nohup`
            asyncio.get_running_loop().add_signal_handler(number, on_signal, number)


def _run[T](main: Coroutine[Any, Any, T]) -> T:
    """Run `main` on uvloop. An error for the user is raised by itself, not inside an exception group."""
    try:
        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            return runner.run(main)
    except BaseExceptionGroup as group:
        expected, bugs = group.split(LlmNodeError)
        if expected is None or bugs is not None:
            raise
        raise first_leaf(expected) from None
    except asyncio.CancelledError:
        raise KeyboardInterrupt from None


class BootstrapView:
    """Output of a bootstrap node: the command for joining, the status page, warnings, and the state of the swarm.

    A context manager. In a terminal, the state of the swarm is one line that is redrawn in place.
    """

    def __init__(self, console: Console) -> None:
        self._console = console
        self._live = Live(console=console, auto_refresh=False) if console.is_terminal else None

    def __enter__(self) -> BootstrapView:
        if self._live is not None:
            self._live.start()
        return self

    def __exit__(self, *_exc: object) -> None:
        if self._live is not None:
            self._live.stop()

    def __call__(self, event: NodeEvent) -> None:
        match event.name:
            case "serving":
                run = event.fields
                self._say(f"Run {run['name']} ({run['run'][:12]}) is published. Trusted volunteers join it with:")
                self._say(f"  {run['join_template'].format(link=run['link'])}")
                if run["is_open"]:
                    self._say("Anyone can join with fewer rights, and watch with llm-node status --peer ADDRESS, at:")
                else:
                    advice = " `llm-node invite --public` makes one that you can post." if run["allows_public"] else ""
                    self._say(f"Keep this invitation link private.{advice}")
                    self._say("Only members can see the run, for example with `llm-node status`. This node is at:")
                for address in run["addresses"]:
                    self._say(f"  {address}")
                self._say("Ctrl-C stops this node. The peers continue to train without it.")
            case "swarm" | "progress" if self._live is not None:
                self._live.update(Text(event.text, no_wrap=True, overflow="ellipsis"), refresh=True)
            case "web_page":
                self._say(event.text)
            case "alone" | "no_longer_alone":
                pass  # normal for a bootstrap node
            case "swarm":
                pass  # it comes in every round; a log gets `progress`
            case _ if event.text:
                print_message(self._console, event)

    def _say(self, line: str) -> None:
        self._console.print(pasteable(line), markup=False, highlight=False, soft_wrap=True)


def own_peer_link(home: Home, printed: str) -> InvitationLink:
    """The link that the bootstrap node in this home has printed, but with the invitation of the organiser's own peer."""
    link = InvitationLink.decode(printed)
    controls = Controls(home, kept_manifest(home.run(link.run)).manifest, Identity.load(home.identity))
    return replace(link, ticket=controls.own_ticket())


def print_for_host(console: Console, home: Home, listen: Sequence[str], event: NodeEvent) -> None:
    """Like `print_for_script`, but with the lines `page URL`, `published LINK OWN_LINK ADDRESS…` and then `admission TEXT`
    for llm_node/api/host.py."""
    match event.name:
        case "serving":
            node = event.fields["addresses"][0].rpartition("/")[2]
            links = event.fields["link"], own_peer_link(home, event.fields["link"]).encode()
            console.file.write(" ".join(["published", *links, *on_this_machine(listen, node)]) + "\n")
        case "admission":
            console.file.write(f"admission {pasteable(event.text)}\n")
        case "web_page":
            console.file.write(f"page {event.fields['url']}\n")
        case "alone" | "no_longer_alone" | "swarm" | "progress":
            pass  # the script's peer reports these
        case _:
            print_for_script(console, event)
    console.file.flush()


def end_with_script(script: int) -> None:
    """Stop this node if its parent, which has this process id, is killed."""

    def wait() -> None:
        while os.getppid() == script:
            time.sleep(_POLL_S)
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=wait, daemon=True).start()
