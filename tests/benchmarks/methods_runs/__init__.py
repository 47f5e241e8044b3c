"""The training runs of the benchmarks `methods` and `attack`. Start with rows.py, which lists them."""
