"""`llm-node join`: the volunteer's command."""

from pathlib import Path
from typing import Annotated, Any

import typer

from llm_node.cli.commands import limits
from llm_node.cli.help import CommandWithHelp
from llm_node.cli.options import (
    DATA_SECTION,
    MACHINE_SECTION,
    AnnounceOption,
    AnswerColumnOption,
    CompileOption,
    EventsOption,
    HomeOption,
    HttpOption,
    KeepSecretsOption,
    ListenOption,
    MaxEpochsOption,
    MemoryOption,
    NameOption,
    PortMappingOption,
    PrecisionOption,
    PromptColumnOption,
    PublicRelaysOption,
    ThreadsOption,
    TrainingDeviceOption,
    WhereOption,
    folder_option,
    link_and_addresses,
    network_options,
    page_address,
)
from model.data.reading.options import ReadOptions
from node.learners.cluster.torchrun import torchrun_place
from protocol.errors import UserError

ENVIRONMENT_PREFIX = "LLM_NODE"
"""Each option of `join` can also be an environment variable: `--upload-mbit` is LLM_NODE_UPLOAD_MBIT. Typer takes the
name from the parameter, so parameters must be named like their options."""


class JoinCommand(CommandWithHelp):
    """Changes how typer reads the options of `join`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Under torchrun, only rank 0 reads the options. They may name files and addresses that only its machine has."""
        if (place := torchrun_place()) is not None and place.rank and "--help" not in args:
            from node.learners.cluster.rank import follow

            follow(place)
            raise typer.Exit
        return super().parse_args(ctx, args)


def join(
    context: typer.Context,
    peer: Annotated[
        list[str] | None,
        typer.Option(
            "--peer",
            metavar="LINK",
            help="The invitation link that you were sent, or the address of any node of an open run. "
            "Further addresses may be added. Not needed to continue the run joined last.",
        ),
    ] = None,
    data: Annotated[
        Path | None,
        typer.Option(
            "--data",
            parser=folder_option,
            metavar="PATH",
            help="File or folder with text or conversations, if the run trains on local data. It stays on this machine. "
            "The formats are those of `llm-node init`.",
        ),
    ] = None,
    prompt_column: PromptColumnOption = None,
    answer_column: AnswerColumnOption = "",
    where: WhereOption = None,
    keep_secrets: KeepSecretsOption = False,
    max_epochs: MaxEpochsOption = 0.0,
    noise: Annotated[
        float,
        typer.Option(
            "--noise",
            rich_help_panel=DATA_SECTION,
            min=0.0,
            help="Protect the text of --data with noise of this strength, such as 1 (docs/guides/privacy.md); 0 means no noise. "
            "The model learns less from noisy training.",
        ),
    ] = 0.0,
    follow: Annotated[
        bool,
        typer.Option(
            "--follow",
            help="Join the organiser's next run without asking. Needs a link from `invite --all-runs`. Not with --data.",
        ),
    ] = False,
    name: NameOption = "",
    http: HttpOption = None,
    listen: ListenOption = None,
    announce: AnnounceOption = None,
    port_mapping: PortMappingOption = True,
    public_relays: PublicRelaysOption = None,
    threads: ThreadsOption = 0,
    memory: MemoryOption = 0.0,
    rounds: Annotated[
        int,
        typer.Option(
            "--rounds", min=0, help="Leave after this many rounds, which may last only seconds; 0 means no limit."
        ),
    ] = 0,
    device: TrainingDeviceOption = "auto",
    precision: PrecisionOption = "auto",
    micro_batch_size: Annotated[
        int,
        typer.Option(
            "--micro-batch-size",
            rich_help_panel=MACHINE_SECTION,
            min=0,
            help="Sequences per micro-batch; 0 chooses by free memory. Stages and --noise ignore it.",
        ),
    ] = 0,
    save_memory: Annotated[
        bool,
        typer.Option(
            "--save-memory",
            rich_help_panel=MACHINE_SECTION,
            help="Train more slowly with the least memory, even if more is free: 8-bit optimizer state, activation "
            "checkpointing, tiling and bf16 weights on a GPU or layer streaming, and sharding in a cluster.",
        ),
    ] = False,
    compile: CompileOption = True,
    hours: limits.HoursOption = None,
    duty: limits.DutyOption = None,
    pause_on_battery: limits.BatteryOption = None,
    pause_at_load: limits.LoadOption = None,
    upload_mbit: limits.UploadOption = None,
    download_mbit: limits.DownloadOption = None,
    monthly_gb: limits.QuotaOption = None,
    disk_gb: limits.DiskOption = None,
    events: EventsOption = False,
    script: Annotated[str, typer.Option("--script", hidden=True, help="The descriptors of `llm_node.Swarm`.")] = "",
    limits_home: Annotated[
        Path | None, typer.Option("--limits-home", hidden=True, help="The home of a script that hosts its run.")
    ] = None,
    home: HomeOption = None,
) -> None:
    """Take part in a run. Ctrl-C leaves the run; `llm-node join` continues it later.

    If the model is split into stages, this machine trains as many of them as suit its memory and speed.

    Started by torchrun, all processes together are one peer (docs/guides/clusters.md).

    Each option can also be an environment variable, such as LLM_NODE_PEER or LLM_NODE_UPLOAD_MBIT.
    """
    if follow and data is not None:
        raise UserError(
            "--follow cannot be used with --data, because only you decide which run sees your files; leave it out"
        )
    if (prompt_column or answer_column or where or keep_secrets or max_epochs) and not data:
        raise UserError(
            "--prompt-column, --answer-column, --where, --keep-secrets and --max-epochs apply only to --data; add it, "
            "or leave them out"
        )
    link, given = link_and_addresses(peer)
    addresses = network_options(given, listen, announce, port=0)
    page = page_address(http)
    from node.storage.home import Home

    place = Home.at(home)
    owners = place if limits_home is None else Home.at(limits_home)
    limits.save_limit_options(context, owners)
    from llm_node.cli.running import terminal  # takes seconds, so it comes after the checks
    from node.learners.script.channel import ScriptChannel
    from node.peer.options import PeerOptions
    from protocol.libp2p.process import DaemonConfig

    options = PeerOptions(
        name=name,
        http=page,
        local_data=data,
        reading=ReadOptions.parse(
            prompt_columns=prompt_column, answer_column=answer_column, where=where, keep_secrets=keep_secrets
        ),
        threads=threads,
        max_rounds=rounds,
        device=device,
        memory_bytes=int(memory * 2**30),
        precision=precision,
        micro_batch_size=micro_batch_size,
        saves_memory=save_memory,
        compiles=compile,
        noise=noise,
        max_epochs=max_epochs,
        follows=follow,
        limits_home=owners,
        script=ScriptChannel(*map(int, script.split(","))) if script else None,
    )
    config = DaemonConfig(port_mapping=port_mapping, public_relays=public_relays, **addresses)
    terminal.run_join(place, config, options, link=link, as_json=events)
