"""Pipeline parallelism, for models that are too large for one peer (docs/pipeline.md).

Start with iterations.py for one iteration, and go on to server.py for one task. steps.py connects
them to the round loop.
"""
