"""The Python interface of a cluster, for programs that contain a node.

`ClusterController`, `KeyValueStore` and `ZoneStore` are Protocols. `RaftControlClient`, `KvClient` and
`ZoneClient` implement them over a node in this process: one started by `aspen.node.bootstrap_node`, or a
member of an `aspen.deterministic.DeterministicCluster`, for tests without network, disk and clock. Errors are
kinds of `ControlPlaneError`, `KeyValueStoreError` or `ZoneError`.

For a cluster in other processes there is `aspen.client`.
"""

from aspen.api.control import AddLearnerRequest as AddLearnerRequest
from aspen.api.control import ChangeMembershipRequest as ChangeMembershipRequest
from aspen.api.control import ClusterController as ClusterController
from aspen.api.control import ClusterNode as ClusterNode
from aspen.api.control import ClusterState as ClusterState
from aspen.api.control import InitRequest as InitRequest
from aspen.api.control import RaftControlClient as RaftControlClient
from aspen.api.kv import Handle as Handle
from aspen.api.kv import KeyValueStore as KeyValueStore
from aspen.api.kv import KvClient as KvClient
from aspen.api.kv import WriteCommand as WriteCommand
from aspen.api.zones import NewZone as NewZone
from aspen.api.zones import RecordChange as RecordChange
from aspen.api.zones import RecordSet as RecordSet
from aspen.api.zones import ZoneClient as ZoneClient
from aspen.api.zones import ZoneStore as ZoneStore
from aspen.state.kv.commands import Compare as Compare
from aspen.state.kv.commands import CompareTarget as CompareTarget
from aspen.state.kv.commands import Comparison as Comparison
from aspen.state.kv.commands import TxnDelete as TxnDelete
from aspen.state.kv.commands import TxnGet as TxnGet
from aspen.state.kv.commands import TxnPut as TxnPut
from aspen.state.kv.revisions import KvChange as KvChange
from aspen.state.ports import Consistency as Consistency
