"""The model that a run has trained, for `llm-node generate` and `llm-node export`.

Start with trained_model.py.
"""
