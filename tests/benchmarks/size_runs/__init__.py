"""The parts of tests/benchmarks/size.py."""
