"""An emulated GPU: the torch device "emulated". It computes real values on the CPU, but has the rules of CUDA.

It refuses mixed devices and `.numpy()`, has CUDA's autocast lists and a memory limit, runs backward passes in a thread
of their own, replays graphs, and counts launches, syncs and bytes.
It says nothing about asynchrony, the rounding of real kernels,
fragmentation, compiling or NCCL; tests/cuda covers fragmentation and compiling. It has no `torch.Generator`, and its streams
only note what they would wait for, and delay copies that do not block. `Tensor.pin_memory` works, but the
argument `pin_memory=True` does not. It uses private parts of torch.

Start with spec.py and install.py.
"""
