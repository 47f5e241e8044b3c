"""The options that several commands share, with their parsers."""

import json
import os
import re
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Literal

import typer

from llm_node.cli.pasting import pasteable, repeat_option, repeat_run
from node.status.page_address import PageAddress
from protocol.errors import ProtocolError, UserError
from protocol.helpers.install_hints import require_package
from protocol.libp2p.addresses import (
    check_announced,
    check_port_is_free,
    is_loopback,
    is_relayed,
    on_all_interfaces,
    split_address,
)
from protocol.run.control import MAX_RELAY_ADDRESSES, MAX_RELAY_CHARS
from protocol.run.invitation_link import PREFIX, InvitationLink
from protocol.run.manifest import DPO_BETA, MAX_AWAITED_PEERS
from protocol.run.sync_methods import OUTER_METHODS

if TYPE_CHECKING:
    from node.storage.home import Home

IS_RESTART = "LLM_NODE_IS_RESTART"
"""Set in the environment when `join --follow` starts itself again. The owner may have changed its limits since the first start."""

# The sections of `--help`. The options that a beginner needs have none, and come first.
RUN_SECTION = "More about the run"
DATA_SECTION = "More about the data"
MACHINE_SECTION = "This machine"
NETWORK_SECTION = "Network"
WATCHING_SECTION = "Watching the run"

SHORT_SETTINGS = {
    "lora": "inner.lora_rank",
    "lr": "inner.lr",
    "dpo": "inner.dpo_beta",
    "stages": "pipeline.stages",
    "min-peers": "sync.min_peers",
    "outer-optimizer": "sync.outer_optimizer",
}
"""The options that are short for a field of `--set`."""


def folder_option(text: str) -> Path | None:
    """The path in a folder option. An empty value, such as `--home "$UNSET"`, counts as not given, because `Path("")`
    is the current folder."""
    return Path(text) if text else None


def _repeat_home(home: Path | None) -> Path | None:
    if home is not None:
        repeat_option("--home", os.path.abspath(os.path.expanduser(home)))
    return home


def _repeat_run(run: str | None) -> str | None:
    if run is not None:
        repeat_option("--run", run)
    return run


HomeOption = Annotated[
    Path | None,
    typer.Option(
        "--home",
        parser=folder_option,
        callback=_repeat_home,
        metavar="PATH",
        help="Private folder for this node's key, data and checkpoints [default: ~/.llm-node]",
    ),
]
ListenOption = Annotated[
    list[str] | None,
    typer.Option(
        "--listen",
        rich_help_panel=NETWORK_SECTION,
        metavar="ADDRESS",
        help="Address to listen on, such as /ip4/0.0.0.0/tcp/4001; may be repeated [default: IPv4 and IPv6]",
    ),
]
AnnounceOption = Annotated[
    list[str] | None,
    typer.Option(
        "--announce",
        rich_help_panel=NETWORK_SECTION,
        metavar="ADDRESS",
        help="Address at which other peers can reach this node, such as /ip4/203.0.113.7/tcp/4001, if the detected "
        "addresses are wrong; may be repeated.",
    ),
]
RelayOption = Annotated[
    list[str] | None,
    typer.Option(
        "--relay",
        rich_help_panel=NETWORK_SECTION,
        metavar="ADDRESS",
        help="Address that `llm-node relay` has printed on a server. Invitation links and all peers then use that relay. "
        "Repeat the option for its IPv6 address.",
    ),
]
PortMappingOption = Annotated[
    bool,
    typer.Option(
        "--port-mapping/--no-port-mapping",
        rich_help_panel=NETWORK_SECTION,
        help="Ask the router to forward a port to this node (UPnP, NAT-PMP).",
    ),
]
PublicRelaysOption = Annotated[
    bool | None,
    typer.Option(
        "--public-relays/--no-public-relays",
        rich_help_panel=NETWORK_SECTION,
        help="Meet peers through public libp2p relays, which learn IP addresses but get no data. Turn it on behind a "
        "firewall [default: only behind a router, or if the organiser is behind one]",
    ),
]
CallsPublicRelaysOption = Annotated[
    bool,
    typer.Option(
        "--public-relays/--no-public-relays",
        rich_help_panel=NETWORK_SECTION,
        help="Reach a node that has no open port through public libp2p relays, which learn IP addresses but get no data.",
    ),
]
HttpOption = Annotated[
    str | None,
    typer.Option(
        "--http",
        rich_help_panel=WATCHING_SECTION,
        metavar="HOST:PORT",
        help="Serve the status page: 127.0.0.1:8080 for this machine. 0.0.0.0:8080 shows the run's names and samples to "
        "everybody; a peer of a run that is not open answers only private networks. Add host names of the page with "
        "commas: 0.0.0.0:8080,status.example.org.",
    ),
]
WandbOption = Annotated[
    str | None,
    typer.Option(
        "--wandb",
        rich_help_panel=WATCHING_SECTION,
        metavar="PROJECT",
        help="Send the run's curves and settings to this project, or TEAM/PROJECT, in Weights & Biases. It needs a login.",
    ),
]
TensorBoardOption = Annotated[
    Path | None,
    typer.Option(
        "--tensorboard",
        rich_help_panel=WATCHING_SECTION,
        parser=folder_option,
        metavar="FOLDER",
        help="Write the run's curves for TensorBoard, into a subfolder of this one.",
    ),
]
NameOption = Annotated[
    str,
    typer.Option(
        "--name", help="Name shown on the status page, at most 32 characters. A peer keeps it for the rest of its run."
    ),
]
EventsOption = Annotated[
    bool,
    typer.Option(
        "--events",
        rich_help_panel=WATCHING_SECTION,
        help="Print every event as a line of JSON, for other programs to read.",
    ),
]
EpochsOption = Annotated[
    float | None,
    typer.Option(
        "--epochs",
        help="End the run when the swarm has used the data this many times. Fine-tuning takes 3 epochs by default, more for "
        "tiny data and fewer for large data. Only the work of trusted and verified peers counts.",
    ),
]
TokensOption = Annotated[
    str | None,
    typer.Option(
        "--tokens",
        "--samples",
        metavar="NUMBER",
        help="End the run after this many tokens, such as 2B or 500M. Only the work of trusted and verified peers counts.",
    ),
]
DaysOption = Annotated[
    float | None,
    typer.Option("--days", help="End the run after this many days. Time in which no peer trains does not count."),
]
PromptColumnOption = Annotated[
    list[str] | None,
    typer.Option(
        "--prompt-column",
        metavar="NAME",
        help="Column of a table with what the model is asked. Repeat it to join several columns.",
    ),
]
AnswerColumnOption = Annotated[
    str,
    typer.Option(
        "--answer-column",
        metavar="NAME",
        help="Column of a table with what the model learns to write. Without --prompt-column, it has plain texts or "
        "whole conversations [default: detected]",
    ),
]
WhereOption = Annotated[
    list[str] | None,
    typer.Option(
        "--where",
        rich_help_panel=DATA_SECTION,
        metavar="CONDITION",
        help='Use only the records of the given data that pass a condition, such as "rating>=4" or "lang=en"; may be '
        'repeated. "rating?>=4" also keeps records without a rating.',
    ),
]
KeepSecretsOption = Annotated[
    bool,
    typer.Option(
        "--keep-secrets",
        rich_help_panel=DATA_SECTION,
        help="Do not redact private keys and access tokens in the given data. They then count as possible secrets. "
        "All members of a run can read its data, and a model can repeat it.",
    ),
]
ShareSecretsOption = Annotated[
    bool,
    typer.Option(
        "--share-secrets",
        rich_help_panel=DATA_SECTION,
        help="Let members, mirrors and the Hub get the run's data even if it has possible secrets. Until then, "
        "such data stays on this machine.",
    ),
]
MaxEpochsOption = Annotated[
    float,
    typer.Option(
        "--max-epochs",
        rich_help_panel=DATA_SECTION,
        min=0.0,
        help="In a run on local data, train this machine's data at most this often, whatever other peers do. "
        "0 allows twice the run's length, or 100 epochs if that is a time.",
    ),
]
ModelOption = Annotated[
    str,
    typer.Option(
        "--model",
        help="Number of parameters (1m, 3m, 10m, 25m, 50m, 100m, 300m, 1b, 3b or 8b); or a pretrained causal "
        "language model that transformers knows: its folder, or its name or address on the Hugging Face Hub; "
        "or a folder of LoRA adapters, which are trained further on their base.",
    ),
]
FromScratchOption = Annotated[
    bool,
    typer.Option(
        "--from-scratch/--no-from-scratch",
        rich_help_panel=RUN_SECTION,
        help="Take only the shape and tokenizer of a pretrained model, and start from random weights.",
    ),
]
LoraOption = Annotated[
    int,
    typer.Option(
        "--lora",
        metavar="RANK",
        min=0,
        help="Train only small adapters of this rank on top of a pretrained model, such as 16. This needs much less "
        "memory and traffic.",
    ),
]
DpoOption = Annotated[
    bool,
    typer.Option(
        "--dpo/--no-dpo",
        help="Learn from pairs of a chosen and a rejected answer with DPO, instead of training only the chosen answers. It "
        "needs --lora, and has a tenth of the usual learning rate (docs/guides/objectives.md).",
    ),
]
LrOption = Annotated[
    float | None,
    typer.Option(
        "--lr",
        help="Peak learning rate of a peer that trains alone, such as 2e-4; short for --set inner.lr. Peers raise it for "
        "larger batches, and when others join [default: suits the model and the length]",
    ),
]
BaseBitsOption = Annotated[
    Literal[4, 16] | None,
    typer.Option(
        "--base-bits",
        rich_help_panel=RUN_SECTION,
        help="With --lora: the frozen weights of all peers and exports. 16 keeps the pretrained ones; 4 quantizes them "
        "(QLoRA), which needs about a third of the memory and disk space [default: 4 from about 6B parameters]",
    ),
]
StagesOption = Annotated[
    int,
    typer.Option(
        "--stages",
        rich_help_panel=RUN_SECTION,
        min=1,
        help="Split a model that fits on no single machine into this many stages. Each machine trains as many of them as "
        "suit its memory and speed.",
    ),
]
MinPeersOption = Annotated[
    int | None,
    typer.Option(
        "--min-peers",
        rich_help_panel=RUN_SECTION,
        min=1,
        max=MAX_AWAITED_PEERS,
        metavar="N",
        help="Start only when this many trusted peers are ready, including your own. `llm-node start` ends the wait "
        "[default: 2 with --data local, else 1]",
    ),
]
TrainOnOption = Annotated[
    Literal["answers", "all"],
    typer.Option(
        "--train-on",
        rich_help_panel=DATA_SECTION,
        help="Which tokens of a conversation count in the loss: the assistant's, or all.",
    ),
]
HeldoutOption = Annotated[
    str,
    typer.Option(
        "--heldout",
        rich_help_panel=DATA_SECTION,
        metavar="SOURCE",
        help="Data for testing the model, which is never trained: a source as for --data, or a split of --data such as "
        "`validation`. It is sent to all volunteers. --data local needs it, with conversations if volunteers have some "
        "[default: a folder's validation split, or else a part of --data]",
    ),
]
OuterOptimizerOption = Annotated[
    str,
    typer.Option(
        "--outer-optimizer",
        rich_help_panel=RUN_SECTION,
        metavar="NAME",
        help=f"How peers combine their training: {', '.join(OUTER_METHODS)}. It also sets the number of partners. Only the "
        "default allows public invitation links (docs/guides/methods.md).",
    ),
]
SettingsOption = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        rich_help_panel=RUN_SECTION,
        metavar="SECTION.FIELD=VALUE",
        help="Set a field of model, inner, sync or pipeline, which `llm-node init --help` lists; may be repeated.",
    ),
]
HeldoutTokensOption = Annotated[
    int,
    typer.Option(
        "--heldout-tokens",
        rich_help_panel=DATA_SECTION,
        min=0,
        help="Number of tokens kept for testing the model [default: 8,192, but under a tenth of the data]",
    ),
]
MemorizeOption = Annotated[
    bool,
    typer.Option(
        "--memorize/--no-memorize",
        help="Learn every example by heart, as for a list of facts: hold nothing out, and train for 25 epochs or more "
        "unless you set a length. Up to 20 short conversations are memorized without this option.",
    ),
]
KeepSkillsOption = Annotated[
    bool,
    typer.Option(
        "--keep-skills/--no-keep-skills",
        help="Keep a chat model's general skills, and the tasks of its earlier runs in this home. Each step also "
        "rehearses the initial model's own answers, which takes more time. Leave it out if all answers should change, "
        "as for a new style (docs/guides/objectives.md).",
    ),
]
PrecisionOption = Annotated[
    Literal["auto", "fp32", "bf16", "fp16", "int8"],
    typer.Option(
        "--precision",
        rich_help_panel=MACHINE_SECTION,
        help="The precision of the matmuls; auto measures which one is fastest here. A run with a "
        "4-bit base does not use int8.",
    ),
]
ThreadsOption = Annotated[
    int,
    typer.Option(
        "--threads", rich_help_panel=MACHINE_SECTION, min=0, help="CPU threads for training; 0 for one per core."
    ),
]
MemoryOption = Annotated[
    float,
    typer.Option(
        "--memory",
        rich_help_panel=MACHINE_SECTION,
        metavar="GIB",
        min=0.0,
        max=1e6,
        help="GiB of RAM that this command may use, with all its processes; 0 means all free memory. The "
        "page cache does not count, because the system gives it to any program that needs it.",
    ),
]
TrainingDeviceOption = Annotated[
    str,
    typer.Option(
        "--device",
        rich_help_panel=MACHINE_SECTION,
        help="PyTorch device, such as cpu or cuda:1; auto takes the GPUs if there are any and the model fits. "
        "An integrated GPU other than Apple's must be faster than the CPU. "
        "Only cpu has been tested so far.",
    ),
]
CompileOption = Annotated[
    bool,
    typer.Option(
        "--compile/--no-compile",
        rich_help_panel=MACHINE_SECTION,
        help="Compile fast kernels for a GPU, and in a long run the layers of a wrapped model. It has no effect on a CPU.",
    ),
]
RunOption = Annotated[
    str | None, typer.Option("--run", callback=_repeat_run, help="Name or id of the run [default: the run used last]")
]


def chosen_run(home: Home, run: str | None) -> str:
    """The id of the run that `--run` means. Printed commands name it from now on. Raises like `Home.find_run`."""
    run_id = home.find_run(run).name
    repeat_run(run_id)
    return run_id


def run_settings(
    settings: list[str] | None,
    *,
    lora: int,
    stages: int,
    min_peers: int | None = None,
    lr: float | None = None,
    dpo: bool = False,
) -> dict[str, Any]:
    """The values of `--set`, and those of the `SHORT_SETTINGS` that are given."""
    given = {"lora": lora or None, "stages": stages if stages > 1 else None, "min-peers": min_peers, "lr": lr}
    given["dpo"] = DPO_BETA if dpo else None
    short = {SHORT_SETTINGS[option]: value for option, value in given.items() if value is not None}
    return short | dict(map(_setting, settings or []))


def _setting(text: str) -> tuple[str, Any]:
    """`inner.lr=0.01` → ("inner.lr", 0.01); a value that is not valid JSON is taken as text."""
    key, separator, value = text.partition("=")
    if not separator or "." not in key:
        raise UserError(f"--set {text!r} is not of the form section.field=value, such as sync.planned_round_s=30")
    try:
        return key, json.loads(value)
    except ValueError:
        return key, value


def link_and_addresses(peers: list[str] | None) -> tuple[InvitationLink | None, list[str]]:
    """The invitation link among the values of `--peer`, if there is one, and all addresses, including those in the link."""
    texts = [text.strip() for text in peers or []]
    addresses = [text for text in texts if not _looks_like_link(text)]
    try:
        links = [InvitationLink.decode(text) for text in texts if _looks_like_link(text)]
    except ProtocolError as error:
        raise UserError(error.reason) from None
    if len(links) > 1:
        raise UserError("--peer has several invitation links; use only one")
    return (links[0], [*addresses, *links[0].addresses]) if links else (None, addresses)


def _looks_like_link(text: str) -> bool:
    """Also true for an invitation link whose beginning is wrong or missing."""
    return text.startswith(PREFIX[:4]) or (len(text) > 100 and "/" not in text)


def seconds_in(text: str) -> float:
    """`2h` → 7200.0."""
    match = re.fullmatch(r"(\d{1,9}(?:\.\d+)?) ?(s|m|min|h|d)", text.strip())
    if match is None:
        raise UserError(f"{text[:40]!a} is not a duration; use one like 90s, 30m, 2h or 3d")
    return float(match[1]) * {"s": 1, "m": 60, "min": 60, "h": 3600, "d": 86_400}[match[2]]


def network_options(
    peer: list[str] | None, listen: list[str] | None, announce: list[str] | None, *, port: int
) -> dict[str, Any]:
    """The addresses for a `DaemonConfig`, checked before the slow imports. `port` is the default port to listen on."""
    peers = peer or []
    listen = listen or on_all_interfaces(port)
    for address in peers:
        split_address(address)
    for address in listen:
        check_port_is_free(address)
    for address in announce or []:
        check_announced(address)
    return {"initial_peers": peers, "listen": listen, "announce": announce or []}


def relay_addresses(relay: list[str] | None, *, listen: list[str]) -> list[str]:
    """The checked values of `--relay`."""
    addresses = list(dict.fromkeys(relay or []))
    servers = {split_address(address)[1] for address in addresses}
    if any(is_relayed(address) or len(address) > MAX_RELAY_CHARS for address in addresses):
        raise UserError("--relay needs a short, direct address; copy the one that the relay prints")
    if len(servers) > 1 or len(addresses) > MAX_RELAY_ADDRESSES:
        raise UserError("a run can have one relay server; give --relay at most its IPv4 and its IPv6 address")
    if addresses and listen and all(map(is_loopback, listen)):
        raise UserError("--listen keeps other machines out, and --relay would let them in; leave out one of the two")
    return addresses


def page_address(text: str | None) -> PageAddress | None:
    """The checked value of `--http`."""
    return None if text is None else replace(PageAddress.parse(text), pasteable=pasteable)


def check_curve_options(*, wandb: str | None, tensorboard: Path | None) -> None:
    """Raise UserError if something is missing that `--wandb` or `--tensorboard` needs."""
    if tensorboard is not None:
        require_package("tensorboardX", extra="tensorboard", purpose="--tensorboard")
    if wandb is not None:
        from bootstrap.status.wandb_log import check_wandb

        check_wandb(wandb)
