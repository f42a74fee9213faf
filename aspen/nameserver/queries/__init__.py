"""Shows what the network is asking: statistics of the DNS queries, and a live feed of them."""
