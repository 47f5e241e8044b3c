"""What a node stores: its folder (home.py), the names of the files in it (layout.py), and the blobs that it keeps (pins.py)."""
