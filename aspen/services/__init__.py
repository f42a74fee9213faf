"""The service registry: instances that register themselves, and addresses that the cluster checks."""
