"""The parts of `test_twins.py`: two clusters that differ only in their private data."""
