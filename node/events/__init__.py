"""Everything that a node reports, as typed events. No other part of a running node prints.

The live view, `events.jsonl`, `--events` and the tests all receive the same events. Start with event.py (the base class)
and log.py. The other files define the events by subject, each with its fields and its sentence.
"""
