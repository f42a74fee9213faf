"""`aspen doctor`: diagnoses problems with a node."""
