"""The training runs of the benchmark `speedup`. Start with rows.py, which lists them."""
