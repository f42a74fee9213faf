"""The helpers beside this file are plain modules, found by path, as is the one member of state/."""
