"""Logging, request tracing, metrics and profiling."""
