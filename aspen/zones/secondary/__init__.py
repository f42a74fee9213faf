"""The secondary server role: transferring zones from other primaries and keeping them up to date."""
