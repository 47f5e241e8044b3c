"""`llm-node doctor`: checks whether this machine can take part in a run, and changes nothing in its home.

Start at examination.py, which lists the checks. supervisor.py runs them in a process of their own.
"""
