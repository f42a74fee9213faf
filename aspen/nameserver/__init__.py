"""The DNS servers: UDP worker processes, the TCP and TLS server, and the code that they share."""
