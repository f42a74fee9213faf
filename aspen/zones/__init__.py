"""Changes to zones: editing, DNSSEC, and the primary and secondary roles. `aspen.dns` answers from them."""
