"""The forward and backward passes of micro-batches, and their way from stage to stage. Start with server.py."""
