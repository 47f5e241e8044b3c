"""Fast numerical code. Every fast kernel has a plain torch version that it is compared with.

For training, start with operation.py. Each operation has a module, such as norm.py, attention.py or int8.py, and its Triton
kernels are in gpu/. graphs.py replays whole steps. checks.py tries each fast path on the user's own device.

For the network, start with lattice.py, the 4-bit format of the weights, and lattice_ops.py, which averages weights in this format.
rotated.py is the format of activations and gradients in pipelines.
"""

from kernels.name_clash import get_kernel, hide_hugging_face_kernels  # noqa: F401  # bitsandbytes imports it

hide_hugging_face_kernels()
