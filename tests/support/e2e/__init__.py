"""Node processes on loopback, and their clients."""
