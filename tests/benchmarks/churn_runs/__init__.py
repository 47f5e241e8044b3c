"""The parts of tests/benchmarks/churn.py."""
