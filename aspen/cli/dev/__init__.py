"""`aspen dev`: a local cluster for development and experiments."""
