"""An in-process cluster with simulated time, for testing programs that use Aspen.

It runs the same Raft, state machine and membership code as real nodes. Messages are delayed function calls,
disks are lists, and time advances only while a call is waiting. The seed determines every timeout and delay,
so a failing test fails in the same way on every run.

::

    cluster = DeterministicCluster([1, 2, 3], seed=7)
    control, kv = RaftControlClient(cluster[1]), KvClient(cluster[2])
    await control.init(InitRequest([ClusterNode(m.node_id, m.address, m.identity.z32) for m in cluster]))
    await kv.write(WriteCommand.Set("k", "v"))
    cluster.crash(cluster.leader.node_id)
    cluster.run_for(1_000)  # long enough for an election; takes no real time
    await kv.write(WriteCommand.Set("k", "w"))
"""

from aspen.cluster.deterministic import DeterministicCluster as DeterministicCluster
from aspen.cluster.deterministic import DeterministicMember as DeterministicMember
