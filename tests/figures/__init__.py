"""Writes README.md, two pages of docs and their plots from the stored results of the benchmarks.

`make figures` writes them, and `make check` fails if they differ. The text is in docs/templates, and the results are in
docs/results. Start with pages.py. curves.py finds out whether learning has changed.
"""
