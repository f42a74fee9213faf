"""The replicated part of the audit log: its commands and its table. `aspen.cluster.audit` has the design."""
