"""The computer on which the node runs: its folder, memory, devices and compute threads.

Start with home.py for the files on disk, or with compute.py for the thread that runs torch.
"""
