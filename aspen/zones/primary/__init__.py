"""The primary server role: outgoing zone transfers, dynamic updates, NOTIFY, and the catalog zone."""
