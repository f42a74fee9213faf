"""The parts of `test_interruptions.py`."""
