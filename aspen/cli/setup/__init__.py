"""`aspen setup`, which makes this machine a member of a production cluster. Start with `steps`."""
