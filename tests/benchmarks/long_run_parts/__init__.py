"""The parts of tests/benchmarks/long_run.py. Start with story.py."""
