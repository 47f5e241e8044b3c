"""Writes the generated pages and their plots, from the stored results of the benchmarks and from the program.

`make figures` writes them, and `make check` fails if they differ. The text is in docs/templates, and the results are in
docs/results. Start with pages.py. curves.py finds out whether learning has changed.
"""
