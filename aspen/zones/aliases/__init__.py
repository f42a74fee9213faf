"""ALIAS records: their stage of a transaction, and the leader's tasks that copy their addresses."""
