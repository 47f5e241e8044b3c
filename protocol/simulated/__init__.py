"""A simulated network in one process, for most tests and benchmarks.

Start with network.py. virtual_time.py has the event loop that lets it run without waiting.
"""
