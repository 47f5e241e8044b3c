"""Fast numerical code. Every native kernel has a plain torch version that the tests compare it with.

Start with lattice.py, the 4-bit format of the weights, and lattice_ops.py, which averages weights in this format.
rotated.py is the format of activations and gradients in pipelines. int8.py and float_matmul.py have the matmuls of training.
blockwise.py has the formats of bitsandbytes.
"""

from kernels.name_clash import get_kernel, hide_hugging_face_kernels  # noqa: F401  # bitsandbytes imports it

hide_hugging_face_kernels()
