"""Uses the explaining lookup (`aspen.dns.answer.explain`) for one client, or for all clients of a name."""
