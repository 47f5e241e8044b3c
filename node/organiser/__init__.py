"""What the organiser of a run does.

Start with new_run.py, which creates a run (`llm-node init`). serve.py publishes it
(`llm-node bootstrap`).
"""
