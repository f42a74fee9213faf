"""The Raft algorithm as a sans-IO state machine.

A bare section number such as §5.3 refers to the Raft paper (Ongaro and Ousterhout, 2014). "Thesis" refers to
Ongaro's dissertation.
"""
