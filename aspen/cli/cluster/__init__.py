"""The `aspen cluster`, `aspen peers` and `aspen health` commands."""
