"""TLS for client connections: certificates, ACME, the TLS listener and DNS over QUIC."""
