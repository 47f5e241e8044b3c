"""Plans the path of every micro-batch, so that an iteration takes as little time as possible.

Start with problem.py. planner.py searches for a plan, and live_planner.py does so in a live swarm.
"""
