"""Changes to many records or zones: pasting, copying, replacing an address, and reverse DNS."""
