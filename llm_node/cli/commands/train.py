"""`llm-node train`: the options of a whole run in one terminal, which llm_node/cli/whole_run/train.py runs."""

import os
import re
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Literal

import typer

from llm_node.cli.config_file import shareable_options
from llm_node.cli.hosting import free_node_port, free_page_address
from llm_node.cli.options import (
    DATA_SECTION,
    NETWORK_SECTION,
    RUN_SECTION,
    WATCHING_SECTION,
    AnnounceOption,
    AnswerColumnOption,
    BaseBitsOption,
    CompileOption,
    DaysOption,
    DpoOption,
    EpochsOption,
    FromScratchOption,
    HeldoutOption,
    HeldoutTokensOption,
    HomeOption,
    KeepSecretsOption,
    KeepSkillsOption,
    LoraOption,
    LrOption,
    MaxEpochsOption,
    MemorizeOption,
    MemoryOption,
    MinPeersOption,
    ModelOption,
    OuterOptimizerOption,
    PortMappingOption,
    PrecisionOption,
    PromptColumnOption,
    PublicRelaysOption,
    RelayOption,
    SettingsOption,
    ShareSecretsOption,
    StagesOption,
    TensorBoardOption,
    ThreadsOption,
    TokensOption,
    TrainingDeviceOption,
    TrainOnOption,
    WandbOption,
    WhereOption,
    check_curve_options,
    folder_option,
    network_options,
    page_address,
    relay_addresses,
    run_settings,
)
from model.data.reading.options import ReadOptions
from protocol.errors import UserError
from protocol.run.sync_methods import DEFAULT_OUTER_OPTIMIZER


def train(
    context: typer.Context,
    model: ModelOption,
    data: Annotated[
        list[str],
        typer.Option(
            "--data",
            metavar="SOURCE[:WEIGHT]",
            help="Text or conversations: a file, a folder, a dataset on the Hugging Face Hub, or an https address. May be "
            "repeated (docs/guides/data.md). With `local`, each machine trains on files that never leave it.",
        ),
    ],
    config: Annotated[
        str,
        typer.Option(
            "--config",
            metavar="FILE",
            help="TOML file with options, such as the train.toml of an export (docs/guides/config.md). The command line "
            "overrides it.",
        ),
    ] = "",  # `CommandWithConfig` has read it
    lora: LoraOption = 0,
    base_bits: BaseBitsOption = None,
    output: Annotated[
        Path | None,
        typer.Option(
            "--output", parser=folder_option, metavar="FOLDER", help="Where to export the model [default: NAME-model]"
        ),
    ] = None,
    name: Annotated[str, typer.Option("--name", help="Name of the run [default: that of the data]")] = "",
    dpo: DpoOption = False,
    memorize: MemorizeOption = False,
    keep_skills: KeepSkillsOption = False,
    epochs: EpochsOption = None,
    tokens: TokensOption = None,
    days: DaysOption = None,
    lr: LrOption = None,
    from_scratch: FromScratchOption = False,
    prompt_column: PromptColumnOption = None,
    answer_column: AnswerColumnOption = "",
    where: WhereOption = None,
    keep_secrets: KeepSecretsOption = False,
    share_secrets: ShareSecretsOption = False,
    train_on: TrainOnOption = "answers",
    own_data: Annotated[
        Path | None,
        typer.Option(
            "--own-data",
            parser=folder_option,
            rich_help_panel=DATA_SECTION,
            metavar="PATH",
            help="With --data local, this machine's private file or folder. --epochs and the defaults follow its size.",
        ),
    ] = None,
    max_epochs: MaxEpochsOption = 0.0,
    heldout: HeldoutOption = "",
    heldout_tokens: HeldoutTokensOption = 0,
    min_peers: MinPeersOption = None,
    stages: StagesOption = 1,
    outer_optimizer: OuterOptimizerOption = DEFAULT_OUTER_OPTIMIZER,
    settings: SettingsOption = None,
    seed: Annotated[
        int | None,
        typer.Option(
            "--seed",
            rich_help_panel=RUN_SECTION,
            min=0,
            max=2**63 - 1,
            help="Seed of the initial weights and of the order of the data. With it, a peer that trains alone also keeps "
            "its batch size whatever its speed, so that the run can be repeated [default: 0]",
        ),
    ] = None,
    if_changed: Annotated[
        Literal["stop", "resume", "new"],
        typer.Option(
            "--if-changed",
            rich_help_panel=RUN_SECTION,
            help="If the options or files of an unfinished run have changed: stop with an error, resume it with the old "
            "ones, or begin a new run.",
        ),
    ] = "stop",
    device: TrainingDeviceOption = "auto",
    precision: PrecisionOption = "auto",
    threads: ThreadsOption = 0,
    memory: MemoryOption = 0.0,
    compile: CompileOption = True,
    http: Annotated[
        str | None,
        typer.Option(
            "--http",
            rich_help_panel=WATCHING_SECTION,
            metavar="HOST:PORT",
            help="Address of the status page; 0.0.0.0:8080 shows the run's names and samples to everybody "
            "[default: 127.0.0.1:8080, or the next free port]",
        ),
    ] = None,
    verbose: Annotated[
        bool,
        typer.Option(
            "--verbose",
            rich_help_panel=WATCHING_SECTION,
            help="Also print the routine steps, which are otherwise only logged, and more example answers.",
        ),
    ] = False,
    wandb: WandbOption = None,
    tensorboard: TensorBoardOption = None,
    listen: Annotated[
        list[str] | None,
        typer.Option(
            "--listen",
            rich_help_panel=NETWORK_SECTION,
            metavar="ADDRESS",
            envvar="LLM_NODE_LISTEN",
            help="Address at which friends connect; /ip4/127.0.0.1/tcp/0 keeps other machines out [default: port 4001 or "
            "the next free one, on all interfaces]",
        ),
    ] = None,
    announce: AnnounceOption = None,
    relay: RelayOption = None,
    port_mapping: PortMappingOption = True,
    public_relays: PublicRelaysOption = None,
    home: HomeOption = None,
) -> None:
    """Train a model on your data, and export it. Friends can join with the invitation link that this prints.

    This does the work of `init`, `bootstrap`, `join` and `export`. After Ctrl-C, the same command continues.
    Without a length, a new model trains on as many tokens as suit its size, but for at most 4 epochs.
    A default length may grow if other peers join.
    """
    overrides = {"sync.outer_optimizer": outer_optimizer} | run_settings(
        settings, lora=lora, stages=stages, min_peers=min_peers, lr=lr, dpo=dpo
    )
    if seed is not None:
        overrides = {"inner.is_repeatable": True} | overrides
    if "local" in data and own_data is None:
        raise UserError("with --data local, each machine trains on its own files; name yours with --own-data PATH")
    if "local" not in data and own_data is not None:
        raise UserError("--own-data is only for a run on local data; use --data local, or leave it out")
    if max_epochs and own_data is None:
        raise UserError("--max-epochs limits the use of --own-data; use --epochs for the length of the run")
    if own_data is not None and not os.path.exists(own_data):
        raise UserError(f"{own_data} does not exist; name a file or folder with --own-data")
    addresses = network_options(None, listen, announce, port=0 if listen else free_node_port())
    relay = relay_addresses(relay, listen=addresses["listen"])
    http = http or free_page_address()
    page_address(http)
    check_curve_options(wandb=wandb, tensorboard=tensorboard)
    if output and tensorboard and Path(os.path.realpath(tensorboard)).is_relative_to(os.path.realpath(output)):
        # With the curves in it, the folder would be refused when the same command continues the run.
        raise UserError("the folder of --output is only for the model; name a folder outside it with --tensorboard")
    from bootstrap.creation.run_length import RunLength, parse_tokens
    from llm_node.cli.whole_run.child_nodes import waiting_bootstrap_node

    length = RunLength(epochs=epochs, tokens=None if tokens is None else parse_tokens(tokens), days=days)
    waiting = context.with_resource(waiting_bootstrap_node())  # before the slow imports
    from bootstrap.creation.run_request import RunRequest
    from bootstrap.saved_run import earlier_name
    from llm_node.cli.whole_run.train import Hosting, run_training  # takes seconds, so it comes after the checks
    from node.peer.options import PeerOptions
    from node.storage.home import Home
    from protocol.identity import Identity

    place = Home.at(home)
    request = RunRequest(
        name=_run_name(name or _short_name(data[0])),
        organiser=Identity.load_or_create(place.identity).peer_id,
        model=model,
        from_scratch=from_scratch,
        base_bits=base_bits,
        data=data,
        own_data=None if own_data is None else str(own_data.absolute()),
        heldout=heldout or None,
        heldout_tokens=heldout_tokens,
        memorize=memorize,
        keep_skills=keep_skills,
        seed=seed or 0,
        reading=ReadOptions.parse(
            prompt_columns=prompt_column, answer_column=answer_column, where=where, keep_secrets=keep_secrets
        ),
        train_on=train_on,
        length=length,
        must_end=True,
        overrides=overrides,
        config=shareable_options(context),
    )
    if not name:
        request = replace(request, name=earlier_name(place, request))
    hosting = Hosting(
        listen=addresses["listen"],
        announce=addresses["announce"],
        relay=relay,
        port_mapping=port_mapping,
        public_relays=public_relays,
        http=http,
        wandb=wandb,
        tensorboard=tensorboard,
        share_secrets=share_secrets,
    )
    peer = PeerOptions(
        name="organiser",
        local_data=own_data,
        max_epochs=max_epochs,
        reading=request.reading,
        device=device,
        threads=threads,
        memory_bytes=int(memory * 2**30),
        precision=precision,
        compiles=compile,
    )
    run_training(
        place,
        request,
        hosting=hosting,
        peer=peer,
        output=output,
        if_changed=if_changed,
        is_verbose=verbose,
        waiting=waiting,
    )


def _short_name(source: str) -> str:
    """A run's name is public, so it must not contain the query or the password of an address."""
    from model.data.reading.sources import Source

    return re.split("[.:,]", Source(source).name)[0]


def _run_name(text: str) -> str:
    """Keep the characters that a run's name may have."""
    return re.sub(r"[^a-z0-9_]+", "-", text.lower()).strip("-")[:64] or "my-run"
