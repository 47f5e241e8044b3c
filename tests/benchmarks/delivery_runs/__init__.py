"""The parts of the benchmark `delivery`. Start with cases.py, and then read checks.py."""
