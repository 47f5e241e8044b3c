"""The training processes and swarms of tests/benchmarks/library.py."""
