"""The parts of `make faults`: the test bed, the nemesis, the workloads and the checkers."""
