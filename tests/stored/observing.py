"""What a version of llm-node finds in a home. The version that wrote the home runs this file, and the tests run it again.

So it may import only names that exist in all those versions.
"""

import contextlib
import io
import json
import sys
from pathlib import Path
from typing import Any

from llm_node.cli.app import app
from model.formats.checkpoint import load_newest
from node.status.store import stored_records
from node.swarm.control_file import ControlFile
from protocol.run import kinds, manifest
from protocol.run.signed_manifest import SignedManifest
from protocol.run.sizes import exchange_plan
from protocol.run.work_units import WorkUnits


def command(*arguments: object) -> str:
    with contextlib.redirect_stdout(io.StringIO()) as output:
        app([*map(str, arguments)], standalone_mode=False)
    return output.getvalue()


def manifest_defaults() -> dict[str, Any]:
    """A signed manifest leaves out these values."""
    sections = [value for module in (manifest, kinds) for value in vars(module).values() if isinstance(value, type)]
    return {
        f"{section.__name__}.{name}": field.default
        for section in sections
        if issubclass(section, manifest.Section)
        for name, field in section.model_fields.items()
        if name != "format" and isinstance(field.default, bool | int | float | str | list | None)
    }


def stored_values(folder: Path) -> dict[str, Any]:
    """The values of the run in this folder that need no model."""
    run = SignedManifest.unpack((folder / "manifest.bin").read_bytes()).manifest
    control = ControlFile(folder, run).read()
    checkpoints = filter(None, map(load_newest, folder.rglob("checkpoints")))
    return {
        "id": run.run_id,
        "settings": run.model_dump(mode="json"),
        "num_slices": exchange_plan(run).num_slices,
        "unit_tokens": WorkUnits.of_run(run).mean_tokens,
        "revoked": control.revoked,
        "approved_round": control.approved and control.approved.round,
        "trained_tokens": sorted(saved.meta["tokens"] for saved in checkpoints),
        "num_records": len(stored_records(folder)),
    }


def evaluation(home: Path, run: str) -> dict[str, Any]:
    return dict(json.loads(command("evaluate", "--json", "--device=cpu", f"--run={run}", f"--home={home}")))


def observe(root: Path) -> None:
    """Write the folder `expected` for the homes in `root`."""
    expected = root / "expected"
    expected.mkdir()
    runs = {}
    for folder in root.glob("*/runs/*"):
        home = folder.parents[1]
        values = stored_values(folder)
        name = f"{home.name}-{values['settings']['name']}"
        command("export", expected / name, "--dtype=float32", "--device=cpu", f"--run={folder.name}", f"--home={home}")
        is_custom = values["settings"]["kind"] == "custom"
        runs[name] = {"values": values, "evaluation": None if is_custom else evaluation(home, folder.name)}
    (expected / "runs.json").write_text(json.dumps(runs, indent=1))
    (expected / "defaults.json").write_text(json.dumps(manifest_defaults(), indent=1))


if __name__ == "__main__":
    observe(Path(sys.argv[1]))
