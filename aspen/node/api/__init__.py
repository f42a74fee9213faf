"""The clients of `aspen.api`, which call a node in the same process."""
