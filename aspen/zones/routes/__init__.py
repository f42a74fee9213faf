"""The HTTP routes for zones and TSIG keys."""
