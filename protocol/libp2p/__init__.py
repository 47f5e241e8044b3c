"""The real network, built on hivemind's DHT and its go-libp2p daemon (p2pd).

Start with transport.py, which puts the parts together. Only hivemind.py imports hivemind.
"""
