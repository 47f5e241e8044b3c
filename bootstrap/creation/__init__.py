"""Creates a run from a model and data, for `llm-node init` and `llm-node train`. Start with new_run.py."""
