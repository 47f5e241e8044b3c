"""The defence against bad updates: they are clipped or refused, unless they pass a loss check.

Start with partner_checks.py, which puts the checks together. admission.py has the limits on distances.
"""
