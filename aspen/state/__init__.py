"""The replicated state: the LMDB store, the commands that change it, and the state machine that applies
them."""
