"""The parts of tests/benchmarks/skipping.py."""
