"""The organiser's commands: `llm-node init` prepares a run, `llm-node bootstrap` publishes it."""

import functools
import json
import shlex
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from llm_node.cli.commands.trained_model import DeviceOption
from llm_node.cli.hosting import NODE_PORT, free_node_port, free_page_address
from llm_node.cli.options import (
    DATA_SECTION,
    NETWORK_SECTION,
    RUN_SECTION,
    AnnounceOption,
    AnswerColumnOption,
    BaseBitsOption,
    DaysOption,
    DpoOption,
    EpochsOption,
    EventsOption,
    FromScratchOption,
    HeldoutOption,
    HeldoutTokensOption,
    HomeOption,
    HttpOption,
    KeepSecretsOption,
    KeepSkillsOption,
    ListenOption,
    LoraOption,
    LrOption,
    MemorizeOption,
    MinPeersOption,
    ModelOption,
    NameOption,
    OuterOptimizerOption,
    PortMappingOption,
    PromptColumnOption,
    PublicRelaysOption,
    RelayOption,
    RunOption,
    SettingsOption,
    ShareSecretsOption,
    StagesOption,
    TensorBoardOption,
    TokensOption,
    TrainOnOption,
    WandbOption,
    WhereOption,
    check_curve_options,
    link_and_addresses,
    network_options,
    page_address,
    relay_addresses,
    run_settings,
)
from llm_node.cli.output import say, say_json
from llm_node.cli.reports.audit_limits import audit_limit_lines
from model.data.reading.options import ReadOptions
from protocol.errors import UserError
from protocol.helpers.atomic_files import write_atomically
from protocol.run.manifest import Manifest
from protocol.run.manifest_file import manifest_to_toml
from protocol.run.sync_methods import DEFAULT_OUTER_OPTIMIZER

if TYPE_CHECKING:
    from bootstrap.restarting.run_opening import ManifestSource
    from node.storage.home import Home
    from protocol.run.invitation_link import InvitationLink

_CUSTOM_SECTION = "A model that your own script trains"
_LANGUAGE_OPTIONS = (
    "model",
    "from_scratch",
    "lora",
    "lr",
    "dpo",
    "base_bits",
    "data",
    "prompt_column",
    "answer_column",
    "where",
    "keep_secrets",
    "train_on",
    "heldout",
    "seed",
    "stages",
    "max_chars",
    "heldout_tokens",
    "memorize",
    "keep_skills",
)


def init(
    context: typer.Context,
    manifest: Annotated[Path, typer.Argument(help="Manifest file to write.")] = Path("run.toml"),
    name: Annotated[str, typer.Option("--name", help="Name of the run.")] = "my-run",
    model: ModelOption = "10m",
    weights: Annotated[
        Path | None,
        typer.Option(
            "--weights",
            rich_help_panel=_CUSTOM_SECTION,
            metavar="FILE",
            help="Instead of --model: a safetensors file with the initial weights of your own model, which the peers train "
            "in their own scripts (docs/guides/library.md). They average all its float tensors.",
        ),
    ] = None,
    unit: Annotated[
        str,
        typer.Option(
            "--unit", rich_help_panel=_CUSTOM_SECTION, help="With --weights: what the scripts count, in the plural."
        ),
    ] = "samples",
    loss: Annotated[
        bool,
        typer.Option(
            "--loss/--no-loss",
            rich_help_panel=_CUSTOM_SECTION,
            help="With --weights: whether every script measures a held-out loss. "
            "Without it, only trusted invitation links are possible.",
        ),
    ] = True,
    from_scratch: FromScratchOption = False,
    lora: LoraOption = 0,
    base_bits: BaseBitsOption = None,
    data: Annotated[
        list[str] | None,
        typer.Option(
            "--data",
            metavar="SOURCE[:WEIGHT]",
            help="Text or conversations to train on: a file or folder (text, JSON, tables, PDF, Word or HTML), "
            "a dataset on the Hugging Face Hub, an https address, `stdlib` (the source code of Python's standard library) or "
            "`local` (each volunteer trains on local data). May be repeated, with weights that hold in tokens: `--data "
            "books:0.3 --data code:0.7` [default: stdlib]",
        ),
    ] = None,
    dpo: DpoOption = False,
    memorize: MemorizeOption = False,
    keep_skills: KeepSkillsOption = False,
    epochs: EpochsOption = None,
    tokens: TokensOption = None,
    days: DaysOption = None,
    lr: LrOption = None,
    prompt_column: PromptColumnOption = None,
    answer_column: AnswerColumnOption = "",
    where: WhereOption = None,
    keep_secrets: KeepSecretsOption = False,
    train_on: TrainOnOption = "answers",
    heldout: HeldoutOption = "",
    seed: Annotated[
        int,
        typer.Option(
            "--seed",
            rich_help_panel=RUN_SECTION,
            min=0,
            help="Seed of the initial weights and of the order of the data.",
        ),
    ] = 0,
    min_peers: MinPeersOption = None,
    stages: StagesOption = 1,
    outer_optimizer: OuterOptimizerOption = DEFAULT_OUTER_OPTIMIZER,
    settings: SettingsOption = None,
    max_chars: Annotated[
        int,
        typer.Option(
            "--max-chars",
            rich_help_panel=DATA_SECTION,
            min=0,
            help="Use at most this many characters of each --data; 0 means all.",
        ),
    ] = 0,
    heldout_tokens: HeldoutTokensOption = 0,
    is_open: Annotated[
        bool,
        typer.Option(
            "--open",
            rich_help_panel=RUN_SECTION,
            help="Let anyone who knows an address join, with the rights of a public invitation.",
        ),
    ] = False,
    force: Annotated[bool, typer.Option("--force", help="Overwrite the file if it exists.")] = False,
    host: Annotated[str, typer.Option("--host", hidden=True, help="The arguments of `llm_node.Host`, as JSON.")] = "",
    home: HomeOption = None,
) -> None:
    """Prepare a new run: train a tokenizer, split up the text, and write the manifest that describes the run.

    Without a length, a run from scratch has no end.
    """
    from bootstrap.creation.custom_run import make_custom_run
    from bootstrap.creation.run_length import RunLength, parse_tokens
    from bootstrap.creation.run_request import RunRequest
    from llm_node.cli.preparing import prepare_run
    from llm_node.cli.reports.descriptions import run_lines
    from llm_node.cli.reports.estimate_report import short_estimate_lines
    from node.storage.home import Home
    from protocol.blobs.store import BlobStore
    from protocol.identity import Identity

    place = Home.at(home)
    if manifest.exists() and not (force or host):
        raise UserError(f"{manifest} exists already; choose another file, or add --force to overwrite it")
    if not manifest.absolute().parent.is_dir():
        raise UserError(f"cannot write {manifest}: its folder does not exist; create the folder or choose another file")
    request = RunRequest(
        name=name,
        organiser=Identity.load_or_create(place.identity).peer_id,
        model=model,
        from_scratch=from_scratch,
        base_bits=base_bits,
        data=data or ["stdlib"],
        heldout=heldout or None,
        reading=ReadOptions.parse(
            prompt_columns=prompt_column, answer_column=answer_column, where=where, keep_secrets=keep_secrets
        ),
        train_on=train_on,
        heldout_tokens=heldout_tokens,
        memorize=memorize,
        keep_skills=keep_skills,
        seed=seed,
        max_chars=max_chars,
        is_open=is_open,
        length=RunLength(epochs=epochs, tokens=None if tokens is None else parse_tokens(tokens), days=days),
        overrides={"sync.outer_optimizer": outer_optimizer}
        | run_settings(settings, lora=lora, stages=stages, min_peers=min_peers, lr=lr, dpo=dpo),
    )
    _refuse_given(context, _LANGUAGE_OPTIONS if weights else ("unit", "loss"), "with" if weights else "without")
    if weights is not None:
        make = functools.partial(make_custom_run, request, weights, BlobStore(place.prepared), unit=unit, has_loss=loss)
        if host:
            _prepare_host(place, name, json.loads(host), weights=weights, make=make)
        else:
            with place.preparing():
                _write_manifest(place, manifest, made := make(), run_lines(made))
        return
    with place.preparing():
        made, report, warnings = prepare_run(request, place)
        _write_manifest(place, manifest, made, [*run_lines(made), "", *report, *short_estimate_lines(made), *warnings])


def _prepare_host(
    home: Home, name: str, options: dict[str, Any], *, weights: Path, make: Callable[[], Manifest]
) -> None:
    """Find or create the run of a script, and tell llm_node/api/host.py where it is. No manifest file is written."""
    from bootstrap.saved_run import WantedRun, continue_or_begin, tensor_shapes
    from node.storage.layout import RunFile
    from node.storage.origin import RunOrigin

    if_changed = options.pop("if_changed")
    wanted = WantedRun(name=name, origin=RunOrigin(command="host", options=options), shapes=tensor_shapes(weights))
    lines: list[str] = []
    folder = home.run(continue_or_begin(home, wanted, if_changed=if_changed, prepare=make, say=lines.append).run_id)
    say_json({"lines": lines, "manifest": str(folder / RunFile.MANIFEST), "peer_home": str(folder / RunFile.PEER)})


def _refuse_given(context: typer.Context, names: Sequence[str], relation: str) -> None:
    for name in names:
        if (source := context.get_parameter_source(name)) is not None and source.name != "DEFAULT":
            raise UserError(f"--{name.replace('_', '-')} cannot be used {relation} --weights; leave it out")


def _write_manifest(home: Home, path: Path, manifest: Manifest, description: list[str]) -> None:
    from bootstrap.restarting.edited_manifest import note_draft

    try:
        write_atomically(path, [manifest_to_toml(manifest).encode()])
    except OSError as error:
        raise UserError(f"cannot write {path}: {error.strerror}; choose another file") from None
    note_draft(home, path, manifest)
    if manifest.is_open and (limits := audit_limit_lines(manifest)):
        description = [*description, "", *limits]
    say(*description, "", f"Wrote {path}. Next: `llm-node bootstrap {shlex.quote(str(path))} --http 127.0.0.1:8080`")


def bootstrap(
    manifest: Annotated[
        Path | None, typer.Argument(help="Manifest made by `llm-node init`. Without it, a published run continues.")
    ] = None,
    listen: ListenOption = None,
    announce: AnnounceOption = None,
    relay: RelayOption = None,
    port_mapping: PortMappingOption = True,
    public_relays: PublicRelaysOption = None,
    peer: Annotated[
        list[str] | None,
        typer.Option(
            "--peer",
            rich_help_panel=NETWORK_SECTION,
            metavar="ADDRESS",
            help="Address of a peer of this run, or an invitation link, to find the others again. With only "
            "your key in this home, the peers send the run.",
        ),
    ] = None,
    http: HttpOption = None,
    wandb: WandbOption = None,
    tensorboard: TensorBoardOption = None,
    name: NameOption = "bootstrap",
    keep_gb: Annotated[
        float,
        typer.Option(
            "--keep-gb",
            metavar="GB",
            min=0.0,
            max=1e6,
            help="Disk space for older checkpoints. The last good ones are always kept.",
        ),
    ] = 20.0,
    new_run: Annotated[
        bool, typer.Option("--new-run", help="Start a new run at round 0 from the edited manifest of a published one.")
    ] = False,
    share_secrets: ShareSecretsOption = False,
    device: DeviceOption = "auto",
    run: RunOption = None,
    events: EventsOption = False,
    script: Annotated[int, typer.Option("--script", hidden=True, help="The process id of `llm_node.Host`.")] = 0,
    home: HomeOption = None,
) -> None:
    """Publish a run: give volunteers an invitation link, provide the data, and serve the status page.

    This node also checks and keeps checkpoints, so `llm-node export` with the same --home writes the trained model. Let it run
    until the run has ended.
    """
    if manifest is not None and run:
        raise UserError("name either the manifest that `llm-node init` wrote, or --run")
    if new_run and manifest is None:
        raise UserError("--new-run needs a manifest; name the file")
    link, peers = link_and_addresses(peer)
    addresses = network_options(peers, listen, announce, port=free_node_port() if script and not listen else NODE_PORT)
    relay = relay_addresses(relay, listen=addresses["listen"])
    page = page_address(http or (free_page_address() if script else None))
    check_curve_options(wandb=wandb, tensorboard=tensorboard)
    from bootstrap.serve import ServeOptions
    from llm_node.cli.running import terminal
    from node.storage.home import Home
    from protocol.libp2p.process import DaemonConfig

    place = Home.at(home)
    config = DaemonConfig(
        relay_service=True,
        port_mapping=port_mapping,
        public_relays=public_relays,
        **addresses,
    )
    source = manifest or _own_run(place, run, link, has_peers=bool(peer))
    options = ServeOptions(
        http=page,
        name=name,
        budget_bytes=int(keep_gb * 1e9),
        tensorboard=tensorboard,
        wandb=wandb,
        is_new_run=new_run,
        relay=relay,
        device=device,
        shares_secrets=share_secrets,
    )
    terminal.run_bootstrap(place, source, config, options, as_json=events, script=script)


def _own_run(home: Home, run: str | None, link: InvitationLink | None, *, has_peers: bool) -> ManifestSource:
    """The run that `bootstrap` continues without a manifest: the latest fitting one of this home, or else that of the peers."""
    from bootstrap.restarting.edited_manifest import published_runs
    from node.storage.home import kept_manifest, load_run
    from protocol.identity import Identity

    requested = load_run(home, run)[0].run_id if run else link and link.run
    if home.identity.exists():
        for manifest in published_runs(home, Identity.load(home.identity).peer_id):
            if requested in (None, manifest.run_id):
                return kept_manifest(home.run(manifest.run_id))
    if not has_peers:
        raise UserError(
            "name either the manifest that `llm-node init` wrote, or --peer ADDRESS to get your run back from a peer"
        )
    if not home.identity.exists():
        raise UserError(f"{home.root} has no key; restore the organiser's with `llm-node identity restore FILE`")
    return link
