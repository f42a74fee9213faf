"""The replicated table of signed pkarr packets, indexed by public key."""
