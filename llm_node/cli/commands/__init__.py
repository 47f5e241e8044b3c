"""One module per group of commands. llm_node/cli/app.py registers them.

Each command reads its options, calls a function of a lower layer, and prints the result. Slow modules
are imported inside the commands, so that `--help` and `llm-node status` load neither torch nor
hivemind.
"""
