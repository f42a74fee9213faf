"""`aspen export` and `aspen apply`.

`directory` and `cluster` each read a description, `core.plan` derives the steps between two of them,
`dry_run` has a node try them, and `steps` makes one step.
"""
