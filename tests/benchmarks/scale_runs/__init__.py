"""The parts of tests/benchmarks/scale.py. Import them only after `use_scale`."""
