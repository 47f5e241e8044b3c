"""Files that are named by the hash of their content. store.py keeps them, and transfer.py sends them.
mirrors.py gets them from web servers."""
