"""The replicated state: the LMDB store, the commands, and the state machine that applies them."""
