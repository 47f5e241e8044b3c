"""The parts of tests/benchmarks/training.py."""
