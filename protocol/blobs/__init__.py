"""Files that are named by the hash of their content. store.py keeps them, and transfer.py sends them, like a torrent.
turns.py decides which peer is served next, and donors.py which peers are asked. mirrors.py gets blobs from web servers."""
