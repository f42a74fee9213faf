"""How bytes reach a node: the TCP, TLS and QUIC code that all protocols share."""
