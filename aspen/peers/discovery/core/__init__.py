"""The sans-IO protocols for gossip, tickets, joining a cluster and bootstrapping a new one."""
