"""The parts of tests/benchmarks/pipeline.py. The benchmark `churn` uses machines.py too."""
