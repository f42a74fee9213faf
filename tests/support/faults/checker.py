"""The verdict: what must hold of the histories and of the nodes once all is healed."""

import base64
import http.client
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path

from tests.support.e2e.cluster import Cluster, NodeProcess
from tests.support.faults.nemesis import NoSync
from tests.support.faults.workload import PublishedKey, Told
from tests.support.sim.history import Kind, Operation
from tests.support.sim.linearizability import check_key

CONVERGE_S = 40.0
Verdicts = dict[str, str | None]
"""Each demand, and what is wrong with it if anything is."""


def linearizable(operations: Sequence[Operation]) -> str | None:
    """`None` if each key's history could have come from one copy served one request at a time."""
    by_key: dict[int, list[Operation]] = {}
    for operation in operations:
        by_key.setdefault(operation.key, []).append(operation)
    for key, history in by_key.items():
        if problem := check_key(history):
            return "\n".join([f"key {key} is not linearizable: {problem}", *map(str, history)])
    return None


def revisions_in_order(told: Sequence[Told]) -> str | None:
    """`None` if revisions follow real time over all keys: who began after another's end saw a later one.

    This says more than linearizability of each key: all keys are one store.
    """
    ends, newest = sorted(told, key=lambda entry: entry.ended_s, reverse=True), None
    for entry in sorted(told, key=lambda entry: entry.called_s):
        while ends and ends[-1].ended_s <= entry.called_s:
            newest = max(newest or ends[-1], ends.pop(), key=lambda ended: ended.revision)
        writes = entry.operation.kind is Kind.WRITE and entry.changed > 0
        if newest and entry.revision < newest.revision + writes:
            return f"{entry} began after the end of {newest}"
    return None


def silent_without_sync(told: Sequence[Told], periods: Sequence[NoSync]) -> str | None:
    """`None` if no node acknowledged a write that came to it while its syncs failed."""
    for node_id, began_s, ended_s in periods:
        for entry in told:
            within = entry.node_id == node_id and began_s < entry.called_s and entry.ended_s < ended_s
            if within and entry.operation.kind is Kind.WRITE:
                return f"node {node_id} acknowledged {entry.operation} although its syncs failed"
    return None


def packets_everywhere(bed: Iterable[NodeProcess], packets: dict[str, PublishedKey]) -> str | None:
    """`None` if every node has what was acknowledged last under each key, or what was tried after that."""
    for node in bed:
        # One connection a node: a long run has more packets than there are ports to ask from.
        with closing(http.client.HTTPConnection(node.host, node.http_port, timeout=30)) as connection:
            for z32, key in packets.items():
                connection.request("GET", f"/pkarr/{z32}")
                answer = connection.getresponse()
                body = answer.read()
                possible = {packet and packet.payload for packet in (key.acknowledged, *key.open)}
                if (body if answer.status == 200 else None) not in possible:
                    return f"{node} has lost a packet that was acknowledged: {z32}, status {answer.status}"
    return None


def same_state(bed: Cluster) -> str | None:
    """`None` if all nodes hold the same, as they tell it over HTTP, by their own check of their hashes, and
    as it lies in their stores."""
    first, *others = bed
    scanned = dict(scan(first))
    for node in others:
        if dict(scan(node)) != scanned:
            return f"the keys of {node} and {first} differ"
    check = first.request("POST", "/v1/cluster/check", b'{"timeout_ms": 10000}')
    if check.status != 200 or not check.json["alike"]:
        return f"the nodes' own check of their states says: {check.body.decode()}"
    try:
        bed.wait_same_state()
    except AssertionError as error:
        return str(error)
    return None


def scan(node: NodeProcess) -> Iterator[tuple[bytes, tuple[bytes, int]]]:
    """All keys of a node's replica, each with its value and revision."""
    after = ""
    while True:
        page = node.request("GET", f"/v1/kv?limit=500&consistency=stale{after}").json
        for entry in page["entries"]:
            key = base64.b64decode(entry["key"])
            yield key, (base64.b64decode(entry["value"]), entry["mod_revision"])
        if not page["more"]:
            return
        after = f"&after={key.decode()}"


def converges(bed: Cluster) -> str | None:
    """`None` if all nodes serve and are level again within a while."""
    try:
        bed.wait_ready(CONVERGE_S)
        bed.wait_caught_up(CONVERGE_S)
    except AssertionError as error:
        return str(error)
    return None


def show(verdicts: Verdicts) -> bool:
    """Print them. Returns whether all was well."""
    for name, problem in verdicts.items():
        print(f"  FAILED {name}: {problem}" if problem else f"  ok     {name}")
    return not any(verdicts.values())


def exit_code(run: Callable[[Path], bool], keep: Path | None = None) -> int:
    """Of a run, which gets a folder. That is left if it is to be kept, or if not all was well."""
    base = keep or Path(tempfile.mkdtemp(prefix="aspen-run-"))
    base.mkdir(parents=True, exist_ok=True)
    print(f"data and logs are in {base}", flush=True)
    well = run(base)
    if well and keep is None:
        shutil.rmtree(base, ignore_errors=True)
    print("verdict: ok" if well else f"the logs are left in {base}\nverdict: FAILED")
    return 0 if well else 1
