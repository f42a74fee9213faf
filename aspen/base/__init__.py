"""Small building blocks that depend on nothing else in Aspen but its errors and limits."""
