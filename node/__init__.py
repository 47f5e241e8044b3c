"""The program `llm-node`. docs/architecture.md has the map; start at __main__.py, then peer/peer.py."""
