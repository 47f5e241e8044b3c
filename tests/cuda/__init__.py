"""Tests with torch's real CUDA build, but without a GPU. Only `make test-cuda` runs them.

A stub takes the place of NVIDIA's driver and runtime, and its kernels do nothing. torch still chooses kernels, checks
their arguments, allocates memory, and compiles with Inductor, Triton and ptxas. So these tests check neither values nor speed.

Start with test_steps.py. steps.py trains, and stub.py builds and loads stub.c.
"""
