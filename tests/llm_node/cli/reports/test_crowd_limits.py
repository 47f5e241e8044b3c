"""What an organiser reads about the size of the crowd that a run can take."""

from typing import Any

from llm_node.cli.reports.crowd_limits import CrowdLimits
from model.architectures.presets import PRESETS
from protocol.run.auditors import Auditors
from protocol.run.manifest import InitialStateSpec, Manifest, PretrainedSpec
from protocol.run.records import AuditorNote
from tests.protocol.samples import identity, manifest, record


def run_of(*, num_shards: int = 8000) -> Manifest:
    return manifest(
        model=PRESETS["100m"].model_dump(),
        data=manifest().data.model_dump() | {"train_tokens": num_shards << 19, "num_shards": num_shards},
        inner=manifest().inner.model_dump() | {"sequence_tokens": 1024},
        sync={"planned_round_s": 60.0},
    )


def text_of(run: Manifest, **known: Any) -> str:
    lines = CrowdLimits(manifest=run, **{"auditors": Auditors([]), **known}).lines()
    assert all(len(line) <= 80 and line.count("`") % 2 == 0 for line in lines)
    return " ".join(" ".join(lines).split())


def test_measured_speeds_replace_the_assumptions() -> None:
    gpu = record(identity(1), auditor=AuditorNote(num_waiting=0, audit_s=9.0, min_audit_s=2.0))
    text = text_of(run_of(), auditors=Auditors([gpu]), speeds=[30_000.0], uplink_bytes_per_s=6e6)
    assert "feeds about 50 volunteers" in text
    assert "can verify about 900 volunteers an hour" in text
    assert "assumed" not in text
    assert text_of(run_of()).count("assumed") == 3


def test_the_uplink_sets_no_limit_with_a_mirror_or_a_small_dataset() -> None:
    assert "sets no limit" in text_of(run_of(), has_mirror=True)
    assert "sets no limit" in text_of(run_of(num_shards=100))
    assert "cannot feed even one" in text_of(run_of(num_shards=100), uplink_bytes_per_s=1e4)


def test_adapters_for_8b_need_a_trusted_gpu_and_a_source_of_the_base_model() -> None:
    run = run_of(num_shards=100)
    shape = {"hidden_size": 4096, "intermediate_size": 14336, "num_layers": 35, "num_heads": 32, "num_kv_heads": 8}
    pretrained = PretrainedSpec(name="a/b", dtype="bfloat16", blob="00" * 32)
    state = InitialStateSpec(files=["00" * 32] * 36, stored_bytes=16 * 10**9, pretrained=pretrained)
    adapted = manifest(
        model=run.model.model_dump() | shape,
        data=run.data.model_dump(),
        inner=run.inner.model_dump() | {"lora_rank": 16},
        initial_state=state.model_dump(),
    )
    text = text_of(adapted)
    assert "Without a GPU, your node can verify one volunteer every 17 h" in text
    assert "adapters do not make it cheaper" in text
    assert "takes your uplink 107 min" in text
