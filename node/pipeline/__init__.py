"""Pipeline parallelism, for models that are too large for one peer (docs/guides/pipeline.md).

Start with controller.py, which decides what a machine does. steps.py runs the iterations, and passes/server.py one task.
"""
