"""The checks that the histories and the nodes must pass once all faults are healed."""

import base64
import http.client
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import closing
from pathlib import Path

from tests.support.e2e.cluster import Cluster, NodeProcess
from tests.support.faults.nemesis import NoSync
from tests.support.faults.workload import Acknowledged, PublishedKey
from tests.support.sim.history import Kind, Operation
from tests.support.sim.linearizability import check_key

CONVERGE_S = 40.0
Verdicts = dict[str, str | None]
"""Maps each check to its failure message, or to None if it passed."""


def linearizable(operations: Sequence[Operation]) -> str | None:
    """Return None if each key's history is linearizable."""
    by_key: dict[int, list[Operation]] = {}
    for operation in operations:
        by_key.setdefault(operation.key, []).append(operation)
    for key, history in by_key.items():
        if problem := check_key(history):
            return "\n".join([f"key {key} is not linearizable: {problem}", *map(str, history)])
    return None


def revisions_in_order(responses: Sequence[Acknowledged]) -> str | None:
    """Return None if revisions follow real-time order across all keys.

    An operation that starts after another has ended must see a later revision. This is stronger than per-key
    linearizability, because it treats all keys as one store.
    """
    ends = sorted(responses, key=lambda entry: entry.ended_s, reverse=True)
    newest = None
    for entry in sorted(responses, key=lambda entry: entry.called_s):
        while ends and ends[-1].ended_s <= entry.called_s:
            newest = max(newest or ends[-1], ends.pop(), key=lambda ended: ended.revision)
        writes = entry.operation.kind is Kind.WRITE and entry.changed > 0
        if newest and entry.revision < newest.revision + writes:
            return f"{entry} began after the end of {newest}"
    return None


def no_ack_without_sync(responses: Sequence[Acknowledged], periods: Sequence[NoSync]) -> str | None:
    """Return None if no node acknowledged a write that it received while its syncs were failing."""
    for node_id, began_s, ended_s in periods:
        for entry in responses:
            within = entry.node_id == node_id and began_s < entry.called_s and entry.ended_s < ended_s
            if within and entry.operation.kind is Kind.WRITE:
                return f"node {node_id} acknowledged {entry.operation} although its syncs failed"
    return None


def packets_everywhere(bed: Iterable[NodeProcess], packets: dict[str, PublishedKey]) -> str | None:
    """Return None if every node has each key's last acknowledged packet, or one attempted later."""
    for node in bed:
        # Use one connection per node, because a long run has more packets than there are ephemeral ports.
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
    """Return None if all nodes have the same state over HTTP, by state hash and in their stores."""
    first, *others = bed
    scanned = dict(scan(first))
    for node in others:
        if dict(scan(node)) != scanned:
            return f"the keys of {node} and {first} differ"
    check = first.request("POST", "/v1/cluster/check", b'{"timeout_ms": 10000}', timeout_s=30)
    if check.status != 200 or not check.json["consistent"]:
        return f"the nodes' own check of their states says: {check.body.decode()}"
    try:
        bed.wait_same_state()
    except AssertionError as error:
        return str(error)
    return no_damage_found(bed)


def no_damage_found(bed: Cluster) -> str | None:
    """Return None if no node was ever found damaged. A repair would hide that from the other checks."""
    for path in bed.nodes[0].log_path.parent.glob("node-*.log"):
        for line in path.read_text(errors="replace").splitlines():
            if any(event in line for event in ("store_damaged", "state_diverged", "store_repair")):
                return f"{path.name} has a verdict, although no store was damaged: {line}"
    return None


def scan(node: NodeProcess) -> Iterator[tuple[bytes, tuple[bytes, int]]]:
    """Return all keys in a node's replica, with their values and revisions."""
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
    """Return None if all nodes serve requests and converge within the time limit."""
    try:
        bed.wait_ready(CONVERGE_S)
        bed.wait_caught_up(CONVERGE_S)
    except AssertionError as error:
        return str(error)
    return None


def show(verdicts: Verdicts) -> bool:
    """Print the results, and return True if all checks passed."""
    for name, problem in verdicts.items():
        print(f"  FAILED {name}: {problem}" if problem else f"  ok     {name}")
    return not any(verdicts.values())


def exit_code(run: Callable[[Path], bool], keep: Path | None = None) -> int:
    """Run in a temporary folder and return the exit code. The folder is kept on request or on failure."""
    base = keep or Path(tempfile.mkdtemp(prefix="aspen-run-"))
    base.mkdir(parents=True, exist_ok=True)
    print(f"data and logs are in {base}", flush=True)
    well = run(base)
    if well and keep is None:
        shutil.rmtree(base, ignore_errors=True)
    print("verdict: ok" if well else f"the logs are left in {base}\nverdict: FAILED")
    return 0 if well else 1
