"""Finds out whether a zone publishes private data or breaks a view, and whether a change makes it do so.

`checks` lists the checks. A zone check reports all of their findings. `change` runs them before and after a
change, so that the command and its dry run report the new ones.
"""
