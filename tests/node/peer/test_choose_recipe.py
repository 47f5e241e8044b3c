"""How a machine trains depends on the run."""

from pathlib import Path

import pytest

from node.peer.choose_recipe import choose_recipe
from node.peer.options import PeerOptions
from tests.node.runs import Run, changed


@pytest.mark.parametrize(("tokens", "compiles"), [(10**5, False), (10**12, True), (0, True)])
def test_a_cpu_compiles_only_for_a_long_run(run: Run, tmp_path: Path, *, tokens: int, compiles: bool) -> None:
    manifest = changed(run, sync__total_rounds=0, sync__total_tokens=tokens)[0].manifest
    options = PeerOptions(threads=1, compiles=True)
    recipe = choose_recipe(options, options.estimate_memory(manifest), stage=None, folder=tmp_path)
    assert (recipe.compiler is not None) == compiles
