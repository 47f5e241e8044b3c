"""Tests of the code that runs on a GPU. `make test` runs them on a stand-in, and `make test-gpu` on a real card.

scenarios.py explains how to write one. The stand-in is in standin/.
"""
