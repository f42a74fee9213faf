"""The operations on zones that all interfaces share, and the transaction that commits them."""
