"""`aspen node`: runs a node in this process and integrates it with the service manager."""
