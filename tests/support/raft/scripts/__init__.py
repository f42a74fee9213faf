"""Runs Raft scripts in the data-driven format of etcd-raft."""
