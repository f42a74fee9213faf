"""The replicated part of the audit log: its commands and its table. `aspen.audit` explains the design."""
