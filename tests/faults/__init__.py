"""Random fault schedules: real peers and a real bootstrap node go through a whole run in virtual time.

    generator.py    makes a story (story.py) from a seed
    world.py        acts it out on simulated machines (machines.py), with a tiny run (runs.py, script.py)
    facts.py        records what has really happened, without the nodes' ledgers
    invariants.py   judges the nodes by these facts; stage_weights.py and shifts.py have one invariant each
    playing.py      runs each story in a process of its own, so that it repeats exactly
    shortcuts.py    leaves out work that has no part in the nodes' decisions
    shrinking.py    makes a failing story short
    planted.py      faults that are put in on purpose, to test all of the above

The command is `python -m tests.benchmarks.faults`.
"""
