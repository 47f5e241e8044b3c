"""The Triton versions of the operations in kernels/. Call them through those operations, which check them first.

Only a GPU imports this package. No kernel is specialised on the number of tokens, and none is tuned at run time. So each is
compiled once for a model, and can be captured in a graph.
"""
