"""`aspen migrate`, which reads BIND, PowerDNS and iroh-dns-server, and moves them into a cluster."""
