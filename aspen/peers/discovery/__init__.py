"""Node discovery through gossip, multicast DNS, DNS, bootstrap hosts and tickets."""
