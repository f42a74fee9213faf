"""The one list of what is wrong in a cluster.

The part of a node that notices a fault states it as an `Observation`, with a code from `codes`. Each member
collects its observations in a `Report`. Any node can ask for all reports, and `merge` turns them into the
list. This package has the rules, and `aspen.node.problems` does the asking.

A node's health checks are another view of its observations. A code names the check that it fails, and
`endpoints` does the grouping.
"""
