"""The parts of tests/benchmarks/sync.py."""
