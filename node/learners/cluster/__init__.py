"""Several GPUs or machines that train as one peer. docs/guides/clusters.md has the user's view.

Each GPU has a process, called a rank. Rank 0 is an ordinary peer whose backend (cluster_backend.py, start there)
sends commands to all ranks (commands.py). Each rank runs them (rank.py) on its copy or shard of the model
(rank_model.py).
"""
