"""Pipeline parallelism, for models that are too large for one peer (docs/pipeline.md).

Start with steps.py, which runs the iterations for the round loop, and go on to server.py for one task.
"""
