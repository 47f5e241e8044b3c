"""What a node's process runs on: its folder (home.py), and the thread that runs torch (compute.py)."""
