"""Cluster operations built on the Raft log and the store: proposals, periodic tasks, backups and recovery."""
