"""The LMDB store, the formats of snapshots and backups, and the status page shared with UDP workers."""
