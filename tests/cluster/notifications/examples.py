"""Builds problems for the tests of notifications."""

import msgspec

from aspen.operations.problems import ClusterProblem


def problem(name, severity="warning", node_ids=(1,), code="disk_full"):
    fields = {
        "code": code,
        "severity": severity,
        "subject": {"kind": "member", "name": name},
        "members": [{"node_id": node_id, "name": f"ns{node_id}"} for node_id in node_ids],
        "since_ms": 1_800_000_000_000,
        "summary": f"The disk of {name} is full.",
        "remedy": "Free some space.",
    }
    return msgspec.convert(fields, ClusterProblem)
