"""Health-checked addresses: every voter probes them, a majority decides, and the result is a service.

1. An administrator stores a service's addresses and their check (`admin`, `routes`).
2. Each voter probes the addresses (`prober`), and publishes its verdicts in a *ballot* (`ballot`). Probes
   count only while the voter is in contact with a quorum (`core.contact`).
3. The leader counts the verdicts (`core.decision`), and writes the addresses into the service registry as
   instances (`leader`). From there they reach DNS like any other instances.

`store` describes where all of this is stored.
"""
