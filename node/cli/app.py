"""The command line. Each command reads its options, calls a function of another module, and prints the result.

Slow modules are imported inside the commands, so that `llm-node status` starts quickly. That command must not load
torch or hivemind at all: it uses py-libp2p, which cannot be loaded into the same process as hivemind.
"""

from __future__ import annotations

import json
import sys
import tempfile
from pathlib import Path
from typing import Annotated, Any, Literal
from unicodedata import category

import typer
from rich.console import Console

from node.cli.plan import plan
from protocol.errors import UserError
from protocol.libp2p.addresses import check_announced, check_port_is_free, split_address
from protocol.manifest import describe_fields


def folder_option(text: str) -> Path | None:
    """The path in a folder option. An empty value, such as `--home "$UNSET"`, counts as not given, because `Path("")`
    is the current folder."""
    return Path(text) if text else None


HomeOption = Annotated[
    Path | None,
    typer.Option(
        "--home",
        parser=folder_option,
        metavar="PATH",
        help="Folder for this node's key, data and checkpoints [default: ~/.llm-node]",
    ),
]
ListenOption = Annotated[
    list[str] | None,
    typer.Option("--listen", help="Address to listen on, such as /ip4/0.0.0.0/tcp/4001; may be repeated."),
]
AnnounceOption = Annotated[
    list[str] | None,
    typer.Option(
        "--announce",
        help="Address at which other peers can reach this node, such as /ip4/203.0.113.7/tcp/4001, if the detected "
        "addresses are wrong; may be repeated.",
    ),
]
HttpOption = Annotated[
    str | None,
    typer.Option(
        "--http",
        metavar="HOST:PORT",
        help="Serve the status page at this address, such as 0.0.0.0:8080 for everybody, or 127.0.0.1:8080.",
    ),
]
NameOption = Annotated[str, typer.Option("--name", help="Name shown on the status page, at most 32 characters.")]
EventsOption = Annotated[
    bool, typer.Option("--events", help="Print every event as a line of JSON, for other programs to read.")
]
RunOption = Annotated[str | None, typer.Option("--run", help="Name or id of the run [default: the run used last]")]


def say(*lines: str) -> None:
    """Print lines on standard output."""
    sys.stdout.write("\n".join(lines) + "\n")


def setting(text: str) -> tuple[str, Any]:
    """`inner.lr=0.01` → ("inner.lr", 0.01); a value that is not valid JSON is taken as text."""
    key, separator, value = text.partition("=")
    if not separator or "." not in key:
        raise UserError(f"--set {text!r} is not of the form section.field=value, such as sync.round_s=30")
    try:
        return key, json.loads(value)
    except ValueError:
        return key, value


def stage_numbers(text: str) -> list[int]:
    """`2,3` → [2, 3]."""
    try:
        return [int(part) for part in text.split(",") if part.strip()]
    except ValueError:
        raise UserError(f"--skip-stages {text!r} is not a list of numbers, such as 2,3") from None


def network_options(
    peer: list[str] | None, listen: list[str] | None, announce: list[str] | None, *, port: int
) -> dict[str, Any]:
    """The addresses for a `DaemonConfig`, checked before the slow imports. `port` is the default port to listen on."""
    peers, listen = peer or [], listen or [f"/ip4/0.0.0.0/tcp/{port}"]
    for address in peers:
        split_address(address)
    for address in listen:
        check_port_is_free(address)
    for address in announce or []:
        check_announced(address)
    return {"initial_peers": peers, "listen": listen, "announce": announce or []}


def host_port(text: str | None) -> tuple[str, int] | None:
    """`127.0.0.1:8080` → ("127.0.0.1", 8080)."""
    if text is None:
        return None
    host, _, port = text.rpartition(":")
    if not host or not port.isdecimal() or not 0 <= int(port) < 65536:
        raise UserError(f"--http {text!r} is not HOST:PORT, such as 127.0.0.1:8080")
    return host.strip("[]"), int(port)


app = typer.Typer(
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode="markdown",
    help="Train one language model together with other volunteers: peer to peer, no central trainer.",
)
identity_app = typer.Typer(no_args_is_help=True, help="Show this peer's id, and back up or restore its key.")
app.add_typer(identity_app, name="identity")


def _show_version(is_wanted: bool) -> None:
    if is_wanted:
        from node.swarm.progress import software_version

        say(f"llm-node {software_version()}")
        raise typer.Exit


@app.callback()
def options_of_all_commands(
    version: Annotated[
        bool, typer.Option("--version", callback=_show_version, is_eager=True, help="Show the version and exit.")
    ] = False,
) -> None:
    """Handle the options of the program itself, and check that temporary files can be written."""
    try:
        tempfile.gettempdir()  # torch, py-libp2p and our sockets would fail later, each with another error
    except FileNotFoundError:
        raise UserError(
            "cannot write temporary files in /tmp or elsewhere; free some space, or set TMPDIR to a writable folder"
        ) from None


@identity_app.command("show")
def identity_show(home: HomeOption = None) -> None:
    """Print this peer's id. Creates a key if there is none yet."""
    from node.machine.home import Home
    from protocol.identity import Identity

    say(Identity.load_or_create(Home.at(home).identity).peer_id)


@identity_app.command("backup")
def identity_backup(
    target: Annotated[Path, typer.Argument(help="File to write; keep it secret.")], home: HomeOption = None
) -> None:
    """Copy this peer's key to a file."""
    from node.machine.home import Home
    from protocol.identity import backup

    backup(Home.at(home).identity, target)
    say(f"Wrote {target}. Keep this file secret: anyone who has it can act as this peer.")


@identity_app.command("restore")
def identity_restore(
    source: Annotated[Path, typer.Argument(help="File made by `identity backup`.")], home: HomeOption = None
) -> None:
    """Restore this peer's key from a backup. An existing key is never replaced."""
    from node.machine.home import Home
    from protocol.identity import restore

    say(f"Restored the key. The id of this peer is {restore(source, Home.at(home).identity)}.")


@app.command(epilog=describe_fields())
def init(
    manifest: Annotated[Path, typer.Argument(help="Manifest file to write.")] = Path("run.toml"),
    name: Annotated[str, typer.Option("--name", help="Name of the run.")] = "my-run",
    model: Annotated[
        str,
        typer.Option(
            "--model",
            help="Number of parameters (1m, 3m, 10m, 25m, 50m, 100m, 300m, 1b, 3b or 8b); or a published model of the "
            "family Llama, Mistral, Qwen 2 or Qwen 3: its folder, or its name on the Hugging Face Hub.",
        ),
    ] = "10m",
    from_scratch: Annotated[
        bool,
        typer.Option(
            "--from-scratch",
            help="Take only the shape and tokenizer of a published model, and start from random weights.",
        ),
    ] = False,
    lora: Annotated[
        int,
        typer.Option(
            "--lora",
            metavar="RANK",
            min=0,
            help="Train only small adapters of this rank on top of a published model, such as 16. This needs much less "
            "memory and traffic.",
        ),
    ] = 0,
    data: Annotated[
        str,
        typer.Option(
            "--data",
            help="Text to train on: a folder of text files or `.jsonl` files (with a field `text` in each line, or `messages` "
            "for published chat models), `stdlib` (the source code of Python's standard library) or `local` (each "
            "volunteer's own files).",
        ),
    ] = "stdlib",
    heldout: Annotated[
        Path | None,
        typer.Option(
            "--heldout",
            parser=folder_option,
            metavar="PATH",
            help="Folder of text for testing the model, which is not trained on; only with --data local. It is sent to all "
            "volunteers, so choose public text.",
        ),
    ] = None,
    seed: Annotated[int, typer.Option("--seed", min=0, help="Seed of the initial weights.")] = 0,
    stages: Annotated[
        int,
        typer.Option(
            "--stages",
            min=1,
            help="Split the model into this many stages, so that each peer trains only one. For large models.",
        ),
    ] = 1,
    settings: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="SECTION.FIELD=VALUE",
            help="Set a field listed below, in section model, inner, sync or pipeline; may be repeated.",
        ),
    ] = None,
    max_chars: Annotated[
        int, typer.Option("--max-chars", min=0, help="Use at most this many characters of text; 0 means all.")
    ] = 0,
    heldout_tokens: Annotated[
        int, typer.Option("--heldout-tokens", help="Number of tokens kept for testing the model.")
    ] = 1 << 13,
    force: Annotated[bool, typer.Option("--force", help="Overwrite the file if it exists.")] = False,
    home: HomeOption = None,
) -> None:
    """Prepare a new run: train a tokenizer, split up the text, and write the manifest that describes the run."""
    from model.data.corpus import TextReport
    from node.machine.home import Home
    from node.organiser.new_run import RunRequest, make_run
    from protocol.blobs import BlobStore
    from protocol.identity import Identity

    place = Home.at(home)
    if manifest.exists() and not force:
        raise UserError(f"{manifest} exists already; choose another file, or add --force to overwrite it")
    if not manifest.absolute().parent.is_dir():
        raise UserError(f"cannot write {manifest}: its folder does not exist; create the folder or choose another file")
    request = RunRequest(
        name=name,
        organiser=Identity.load_or_create(place.identity).peer_id,
        model=model,
        from_scratch=from_scratch,
        data=data,
        heldout=heldout,
        heldout_tokens=heldout_tokens,
        seed=seed,
        max_chars=max_chars,
        overrides={"pipeline.stages": stages, "inner.lora_rank": lora} | dict(setting(text) for text in settings or []),
    )
    report = TextReport()
    made = make_run(request, BlobStore(place.blobs), report=report)
    try:
        manifest.write_text(made.to_toml(), encoding="utf-8")
    except OSError as error:
        raise UserError(f"cannot write {manifest}: {error.strerror}; choose another file") from None
    from node.cli.live import run_lines

    read = [str(report)] if report.num_files else []  # 0 for the standard library
    say(
        *run_lines(made),
        f"Optimizer {made.inner.optimizer}, learning rate {made.inner.lr:g} (change with --set inner.optimizer=… --set inner.lr=…)",
        *read,
        f"Wrote {manifest}. Next: llm-node bootstrap {manifest} --http 0.0.0.0:8080",
    )


@app.command()
def bootstrap(
    manifest: Annotated[Path, typer.Argument(help="Manifest made by `llm-node init`.")],
    listen: ListenOption = None,
    announce: AnnounceOption = None,
    peer: Annotated[
        list[str] | None, typer.Option("--peer", help="Address of a peer of this run, to find the others again.")
    ] = None,
    http: HttpOption = None,
    name: NameOption = "bootstrap",
    events: EventsOption = False,
    home: HomeOption = None,
) -> None:
    """Publish a run: give volunteers an address to join, provide the data, and serve the status page.

    This node also stores the newest weights, so `llm-node export` with the same --home writes the trained model. Let it run
    until the run has ended.
    """
    addresses, page = network_options(peer, listen, announce, port=4001), host_port(http)
    from node.cli import terminal
    from node.machine.home import Home
    from protocol.libp2p.daemon import DaemonConfig

    place = Home.at(home)
    config = DaemonConfig(runtime_dir=place.runtime, relay_service=True, **addresses)
    terminal.run_bootstrap(place, manifest, config, http=page, name=name, as_json=events)


@app.command()
def join(
    peer: Annotated[
        list[str] | None,
        typer.Option(
            "--peer",
            help="Address of any node of the run; may be repeated. Not needed to continue the run joined last.",
        ),
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option(
            "--data",
            parser=folder_option,
            metavar="PATH",
            help="Folder of your own text, if the run trains on volunteers' files. They stay on this machine. It may contain "
            "`.jsonl` files, as with `llm-node init`.",
        ),
    ] = None,
    noise: Annotated[
        float,
        typer.Option(
            "--noise",
            min=0.0,
            help="Protect the text of --data with noise of this strength, such as 1 (docs/PRIVACY.md); 0 means no noise. "
            "The model learns less from noisy training.",
        ),
    ] = 0.0,
    name: NameOption = "",
    http: HttpOption = None,
    listen: ListenOption = None,
    announce: AnnounceOption = None,
    threads: Annotated[
        int, typer.Option("--threads", min=0, help="Processor threads for training; 0 for one per core.")
    ] = 0,
    memory: Annotated[
        float,
        typer.Option(
            "--memory", min=0.0, max=1e6, help="GiB of main memory that training may use; 0 means all free memory."
        ),
    ] = 0.0,
    rounds: Annotated[int, typer.Option("--rounds", min=0, help="Leave after this many rounds; 0 means no limit.")] = 0,
    device: Annotated[
        str,
        typer.Option(
            "--device",
            help="PyTorch device, such as cpu or cuda:1; auto takes the graphics cards if there are any and the model fits. "
            "Only cpu has been tested so far.",
        ),
    ] = "auto",
    precision: Annotated[
        Literal["auto", "fp32", "bf16"],
        typer.Option(
            "--precision", help="Number format in which the model is computed; auto measures which one is faster here."
        ),
    ] = "auto",
    at_once: Annotated[
        int,
        typer.Option(
            "--at-once",
            min=0,
            help="Sequences to compute at once; 0 chooses by free memory. Stages and --noise ignore it.",
        ),
    ] = 0,
    save_memory: Annotated[
        bool, typer.Option("--save-memory", help="Train more slowly with less memory, even if enough is free.")
    ] = False,
    compiles: Annotated[
        bool, typer.Option("--compile/--no-compile", help="Compile parts of the model in the background, with g++.")
    ] = True,
    events: EventsOption = False,
    home: HomeOption = None,
) -> None:
    """Take part in a run. Ctrl-C leaves the run; `llm-node join` continues it later.

    If the model is split into stages, this peer trains the one that most needs another peer, and moves if that changes.
    """
    addresses, page = network_options(peer, listen, announce, port=0), host_port(http)
    from node.cli import terminal
    from node.machine.home import Home
    from node.peer.peer import PeerOptions
    from protocol.libp2p.daemon import DaemonConfig

    place = Home.at(home)
    options = PeerOptions(
        name=name,
        http=page,
        local_data=data,
        threads=threads,
        max_rounds=rounds,
        device=device,
        memory_bytes=int(memory * 2**30),
        precision=precision,
        sequences_at_once=at_once,
        saves_memory=save_memory,
        compiles=compiles,
        noise=noise,
    )
    terminal.run_join(place, DaemonConfig(runtime_dir=place.runtime, **addresses), options, as_json=events)


@app.command()
def status(
    peer: Annotated[
        str, typer.Option("--peer", help="Address of a node that can be reached directly, such as the organiser's.")
    ],
    as_json: Annotated[bool, typer.Option("--json", help="Print the whole status as JSON.")] = False,
    timeout_s: Annotated[float, typer.Option("--timeout", min=0.1, help="Seconds to wait for an answer.")] = 10.0,
) -> None:
    """Show how a run is doing."""
    from node.cli.live import render_status
    from node.swarm.light_client import fetch_status

    document = fetch_status(peer, timeout_s=timeout_s)
    if as_json:
        say(json.dumps(document))
    else:
        Console().print(render_status(document))


@app.command()
def generate(
    prompt: Annotated[str, typer.Argument(help="Text to continue.")] = "",
    run: RunOption = None,
    max_tokens: Annotated[int, typer.Option("--max-tokens", min=1, help="Maximum number of tokens to write.")] = 200,
    temperature: Annotated[
        float, typer.Option("--temperature", min=0.0, help="Randomness; 0 always takes the most likely token.")
    ] = 0.8,
    top_p: Annotated[
        float,
        typer.Option(
            "--top-p",
            min=0.01,
            max=1.0,
            help="Choose only among the most likely tokens that together have this probability.",
        ),
    ] = 0.95,
    seed: Annotated[int, typer.Option("--seed", min=0, max=2**63 - 1, help="Seed of the random choices.")] = 0,
    skip_stages: Annotated[
        str,
        typer.Option(
            "--skip-stages",
            metavar="2,3",
            help="Compute without these stages of a split model. Stage 0 is always needed.",
        ),
    ] = "",
    home: HomeOption = None,
) -> None:
    """Continue a text with the model trained so far.

    If the model is split into stages, use the --home folder of the bootstrap node: only that folder holds all stages.
    """
    from node.machine.home import Home
    from node.results.trained_model import load_trained

    skipped = stage_numbers(skip_stages)
    trained = load_trained(Home.at(home), run)
    trained.omit_stages(skipped)
    prompt = prompt.encode(errors="replace").decode()  # bytes that are not UTF-8 can be neither printed nor tokenised
    sys.stdout.write(prompt)
    for piece in trained.sample(prompt, max_tokens=max_tokens, temperature=temperature, top_p=top_p, seed=seed):
        if sys.stdout.isatty():  # a tokenizer from the internet may contain sequences that control the terminal
            piece = "".join("·" if category(char) == "Cc" and char not in "\n\t" else char for char in piece)
        sys.stdout.write(piece)
        sys.stdout.flush()
    sys.stdout.write("\n")


@app.command()
def export(
    folder: Annotated[
        Path, typer.Argument(parser=folder_option, metavar="FOLDER", help="Folder for the model; created if missing.")
    ],
    adapter: Annotated[
        bool, typer.Option("--adapter", help="Write only the trained adapters of a run with --lora, for peft.")
    ] = False,
    run: RunOption = None,
    home: HomeOption = None,
) -> None:
    """Write the trained model to a folder that Hugging Face transformers can load.

    If the model is split into stages, use the --home folder of the bootstrap node: only that folder holds all stages.
    """
    from node.machine.home import Home
    from node.results.trained_model import load_trained

    trained = load_trained(Home.at(home), run)
    trained.export(folder, only_adapters=adapter)
    what, remedy = "model", "AutoModelForCausalLM.from_pretrained can load it."
    if adapter:
        what, remedy = "adapters", "PeftModel.from_pretrained can load them onto the published model."
    say(f"Wrote {folder}: the {what} of run {trained.manifest.name} after round {trained.round}. {remedy}")


app.command()(plan)


@app.command()
def demo(
    peers: Annotated[int, typer.Option("--peers", min=1, max=64, help="Number of training peers.")] = 3,
    rounds: Annotated[int, typer.Option("--rounds", min=1, help="Number of rounds.")] = 16,
    seed: Annotated[int, typer.Option("--seed", min=0, help="Seed of the initial weights.")] = 0,
    folder: Annotated[
        Path, typer.Option("--dir", help="Folder for the demo's files. An earlier demo in it is deleted.")
    ] = Path("demo-run"),
    as_json: Annotated[bool, typer.Option("--json", help="Print the results as a line of JSON at the end.")] = False,
) -> None:
    """See how a run works: one bootstrap node and a few peers on this machine train a small model."""
    from node.cli.demo import run_demo

    result = run_demo(folder, peers=peers, rounds=rounds, seed=seed)
    if as_json:
        say(json.dumps(result))


@app.command()
def simulate(
    scenario: Annotated[Path, typer.Argument(help="Scenario file; examples are in docs/scenarios.")],
    settings: Annotated[
        list[str] | None,
        typer.Option(
            "--set",
            metavar="SECTION.FIELD=VALUE",
            help="Change the scenario, such as swarm.peers=200; may be repeated.",
        ),
    ] = None,
    out: Annotated[
        Path | None, typer.Option("--out", help="Folder for result.json, and for plots if matplotlib is installed.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as one line of JSON instead.")] = False,
) -> None:
    """Simulate a run with up to thousands of peers: the real averaging code on a toy problem, in virtual time."""
    from node.simulation.report import render_result, write_result
    from node.simulation.scenario import load_scenario
    from node.simulation.swarm import simulate

    result = simulate(load_scenario(scenario, dict(setting(text) for text in settings or [])), scenario.parent)
    if as_json:
        say(json.dumps(result))
    else:
        Console().print(render_result(result))
    if out is not None:
        write_result(result, out)
