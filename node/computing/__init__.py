"""Where a node computes: the thread that runs torch (compute.py), and the device of inference (device_choice.py)."""
