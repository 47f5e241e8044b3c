"""Prints conversations about Python's standard library, for the benchmark `finetune`."""

import ast
import json
import sysconfig
from pathlib import Path

for path in sorted(Path(sysconfig.get_path("stdlib")).glob("[a-z]*.py")):
    for node in ast.parse(path.read_bytes()).body:
        if isinstance(node, ast.FunctionDef | ast.ClassDef) and not node.name.startswith("_"):
            summary = " ".join((ast.get_docstring(node) or "").split("\n\n")[0].split())
            if 20 < len(summary) < 200:
                question = {"role": "user", "content": f"What does {path.stem}.{node.name} do?"}
                answer = {"role": "assistant", "content": f"From the manual of {path.stem}: {summary}"}
                print(json.dumps({"messages": [question, answer]}))
