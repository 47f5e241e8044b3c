"""Fails a test if any of its processes has an unexpected warning or a failed background task. Start with plugin.py."""
