"""`llm-node simulate`: the node's real code with thousands of peers, in virtual time.

Start with swarm.py. scenario.py describes the input, and tally.py the result.
"""
