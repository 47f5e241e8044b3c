"""The devices and the free memory of this machine. Start with devices.py."""
