"""Programs that work on a cluster from outside, as clients of its HTTP API."""
