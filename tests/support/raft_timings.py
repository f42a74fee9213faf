"""The Raft timings of tests that lose a leader again and again.

All other test nodes have the production timings. With shorter ones, a busy machine starts elections.
"""

QUICK_ELECTIONS = {
    "ASPEN_PROFILE": "lan",
    "ASPEN_HEARTBEAT_INTERVAL_MS": "100",
    "ASPEN_ELECTION_TIMEOUT_MIN_MS": "400",
    "ASPEN_ELECTION_TIMEOUT_MAX_MS": "700",
}
"""The `lan` profile, with slower timers so that idle nodes use less CPU time."""
