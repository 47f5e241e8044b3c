"""The outer optimizer that docs/contributors/recipes.md adds as an example."""

import contextlib
import re
from collections.abc import Iterator
from unittest import mock

from averaging.rule import outer_optimizers
from protocol.run import sync_methods
from tests import ROOT

EXAMPLE = "outer-sgd"


@contextlib.contextmanager
def example_pasted_in() -> Iterator[None]:
    """Run each block of the example as if it were at the end of the file that it names."""
    recipe = (
        (ROOT / "docs/contributors/recipes.md")
        .read_text()
        .partition("## Add an outer optimizer")[2]
        .partition("\n## ")[0]
    )
    blocks = re.findall(r"```python\n(.*?)```", recipe, re.DOTALL)
    with mock.patch.dict(outer_optimizers.OUTER_OPTIMIZERS), mock.patch.dict(sync_methods.OUTER_METHODS):
        for module, code in zip((outer_optimizers, sync_methods), blocks, strict=True):
            assert code.startswith(f"# {module.__name__.replace('.', '/')}.py\n")
            exec(code, dict(vars(module)))
        yield
