"""`llm-node estimate`: what a run would need and achieve, before it is made."""

from dataclasses import asdict, replace
from typing import Annotated, Literal

import typer

from llm_node.cli.options import run_settings
from llm_node.cli.output import say, say_json, working
from protocol.run.sizes import exchange_plan


def estimate(
    model: Annotated[
        str, typer.Option("--model", help="A preset, a folder or a name on the Hugging Face Hub, as for `init`.")
    ] = "10m",
    from_scratch: Annotated[bool, typer.Option("--from-scratch", help="As for `init`.")] = False,
    lora: Annotated[int, typer.Option("--lora", metavar="RANK", min=0, help="As for `init`.")] = 0,
    base_bits: Annotated[Literal[4, 16] | None, typer.Option("--base-bits", help="As for `init`.")] = None,
    stages: Annotated[int, typer.Option("--stages", min=1, help="As for `init`.")] = 1,
    settings: Annotated[
        list[str] | None, typer.Option("--set", metavar="SECTION.FIELD=VALUE", help="As for `init`.")
    ] = None,
    peers: Annotated[int, typer.Option("--peers", min=1, max=100_000, help="Number of peers.")] = 8,
    kind: Annotated[
        Literal["cpu", "rtx3060", "rtx4090", "this"],
        typer.Option("--kind", help="Their hardware, with an assumed speed; `this` measures this machine instead."),
    ] = "cpu",
    tflops: Annotated[
        float | None,
        typer.Option(
            "--tflops", min=1e-4, max=1e5, help="Replaces the speed of --kind; `llm-node doctor` measures it."
        ),
    ] = None,
    uplink_mbit: Annotated[
        float, typer.Option("--uplink-mbit", min=0.01, max=1e6, help="Upload speed of a peer in Mbit/s.")
    ] = 20.0,
    days: Annotated[
        float | None, typer.Option("--days", min=0.01, max=10_000, help="Days of training [default: 2]")
    ] = None,
    tokens: Annotated[
        str | None, typer.Option("--tokens", metavar="NUMBER", help="Tokens of the run, such as 2B, instead of --days.")
    ] = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print the estimate as JSON.")] = False,
) -> None:
    """Estimate what a run needs from each peer, what it achieves, and which model size suits your volunteers."""
    overrides = run_settings(settings, lora=lora, stages=stages)
    with working("Estimating"):
        from bootstrap.creation.defaults import fit_to_length, with_pace
        from bootstrap.creation.new_run import planned_run
        from bootstrap.creation.run_length import RunLength, parse_tokens
        from llm_node.cli.reports.estimate_report import estimate_lines, estimate_warnings
        from llm_node.estimate.forecast import Budget, expected_round_s, outlook, peer_needs
        from llm_node.estimate.length import whole_run
        from llm_node.estimate.peer_kinds import PEER_KINDS, this_machine
        from node.limits.settings import BYTES_PER_MBIT

        length = RunLength(tokens=None if tokens is None else parse_tokens(tokens), days=days)
        draft = planned_run(model, from_scratch=from_scratch, base_bits=base_bits, overrides=overrides)
        manifest = with_pace(fit_to_length(length.apply_to(draft), fixed=overrides), fixed=overrides)
        machine = this_machine(manifest) if kind == "this" else PEER_KINDS[kind]
        if tflops is not None:
            machine = replace(machine, flops=tflops * 1e12, source="given with --tflops")
        budget = whole_run(
            manifest, Budget(num_peers=peers, kind=machine, uplink_bytes_per_s=uplink_mbit * BYTES_PER_MBIT)
        )
        result = outlook(manifest, budget)
        needs = peer_needs(manifest, budget)
        lines = [] if as_json else estimate_lines(manifest, budget, needs, result)
    if not as_json:
        say(*lines)
        return
    run = {
        "num_parameters": manifest.model.num_parameters,
        "round_s": expected_round_s(manifest, budget),
        "num_slices": exchange_plan(manifest).num_slices,
    }
    parts = {"run": run, "budget": asdict(budget), "peer": asdict(needs), "swarm": asdict(result)}
    say_json(parts | {"warnings": estimate_warnings(manifest, budget, needs, result)})
