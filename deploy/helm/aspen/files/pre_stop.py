"""Delays the shutdown of a node. The arguments are quorumWaitSeconds and drainSeconds.

A rolling update ignores the disruption budget, and deletes a pod even if one with a lower number is unready.
A voter therefore waits here while another voter isn't current and the quorum depends on this one.
"""

import http.client
import json
import os
import sys
import time
from urllib.parse import urlsplit

STATUS_TRIES = 4


def fetch_status() -> dict:
    token = os.environ.get("ASPEN_ADMIN_TOKEN", "").strip()
    headers = {"Authorization": f"Bearer {token}"} if token else {}
    connection = http.client.HTTPConnection(urlsplit(os.environ["ASPEN_ADDR"]).netloc, timeout=10)
    connection.request("GET", "/v1/cluster/status", headers=headers)
    response = connection.getresponse()
    if response.status != 200:
        raise http.client.HTTPException(f"{response.status} {response.read().decode()}")
    return json.load(response)


def fetch_status_with_retries() -> dict:
    """A busy node may fail once. One that keeps failing is probably being restarted for that reason."""
    for _ in range(STATUS_TRIES):
        try:
            return fetch_status()
        except (OSError, http.client.HTTPException) as error:
            print(error, file=sys.stderr)
            time.sleep(1)
    sys.exit("can't check the quorum")


def is_needed_for_quorum() -> bool:
    status = fetch_status_with_retries()
    voters = [member for member in status["members"] if member["role"] == "voter"]
    working = [voter["node_id"] for voter in voters if voter["reachable"] and not voter.get("disk_fault")]
    own_id = status["node_id"]
    if own_id not in working or len(working) <= len(voters) // 2:
        return False  # There is no quorum that this node could protect.
    # An older image reports no currency.
    stalled = [voter["node_id"] for voter in voters if voter.get("currency", "current") != "current"]
    current = set(working).difference(stalled)
    is_other_voter_missing = len(current | {own_id}) < len(voters)
    tolerance_after_stop = status["failure_tolerance"] - (1 if own_id in current else 0)
    return is_other_voter_missing and tolerance_after_stop < 0


quorum_wait_s, drain_s = map(int, sys.argv[1:])
deadline_s = time.monotonic() + quorum_wait_s
try:
    while is_needed_for_quorum():
        if time.monotonic() >= deadline_s:
            sys.exit("stopping although the quorum depends on this node")
        time.sleep(1)
finally:
    # Keep serving while Kubernetes removes the pod from its endpoints.
    time.sleep(drain_s)
