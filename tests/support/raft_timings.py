"""The Raft timings of test nodes."""

RAFT_TIMINGS = {"heartbeat_interval_ms": 100, "election_timeout_min_ms": 400, "election_timeout_max_ms": 700}
"""These override the `lan` profile, whose timer ticks twice as often.

Test nodes are idle for most of their lives, so the tick accounts for much of their CPU time. The heartbeat is
still short enough for members that use the unmodified profile.
"""
RAFT_TIMING_VARIABLES = {f"ASPEN_{name.upper()}": str(value) for name, value in RAFT_TIMINGS.items()}
