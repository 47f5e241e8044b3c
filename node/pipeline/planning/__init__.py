"""Plans which machine holds which stages, and the path of every micro-batch.

There is one cost model, the simulated iteration (simulate.py), and one optimizer (annealing.py). A live
swarm uses them through placement.py and live_paths.py, and `llm-node plan` through planner.py.
Start with problem.py.
"""
