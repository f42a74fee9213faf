"""The Python API for programs that embed an Aspen node.

There are three protocols, each with an implementation that calls a node in the same process:

- `ClusterController` manages cluster membership. It is implemented by `RaftControlClient`.
- `KeyValueStore` reads and writes keys. It is implemented by `KvClient`.
- `ZoneStore` manages primary zones. It is implemented by `ZoneClient`.

The node comes from `aspen.node.bootstrap_node`. In tests, it can instead be a member of an
`aspen.deterministic.DeterministicCluster`, which needs no network, disk or real time. Failures raise
subclasses of `ControlPlaneError`, `KeyValueStoreError` and `ZoneError` from `aspen.errors`.

`CheckClient` manages health-checked addresses, `ViewClient` manages views, `ForwardClient` manages forwarding
rules, and `AuditClient` reads the audit log. These need a real node.

To talk to a cluster that runs in other processes, use `aspen.client`.
"""

from aspen.node.api.audit import AuditClient as AuditClient
from aspen.node.api.checks import CheckClient as CheckClient
from aspen.node.api.control import AddLearnerRequest as AddLearnerRequest
from aspen.node.api.control import ChangeMembershipRequest as ChangeMembershipRequest
from aspen.node.api.control import ClusterController as ClusterController
from aspen.node.api.control import ClusterNode as ClusterNode
from aspen.node.api.control import ClusterState as ClusterState
from aspen.node.api.control import InitRequest as InitRequest
from aspen.node.api.control import RaftControlClient as RaftControlClient
from aspen.node.api.forwards import ForwardClient as ForwardClient
from aspen.node.api.kv import Handle as Handle
from aspen.node.api.kv import KeyValueStore as KeyValueStore
from aspen.node.api.kv import KvClient as KvClient
from aspen.node.api.kv import WriteCommand as WriteCommand
from aspen.node.api.views import ViewClient as ViewClient
from aspen.node.api.zones import Comment as Comment
from aspen.node.api.zones import NewReverseZones as NewReverseZones
from aspen.node.api.zones import NewZone as NewZone
from aspen.node.api.zones import PtrOffer as PtrOffer
from aspen.node.api.zones import RecordChange as RecordChange
from aspen.node.api.zones import RecordSet as RecordSet
from aspen.node.api.zones import ZoneClient as ZoneClient
from aspen.node.api.zones import ZoneStore as ZoneStore
from aspen.operations.checks import CheckConfig as CheckConfig
from aspen.state.kv.commands import Compare as Compare
from aspen.state.kv.commands import CompareTarget as CompareTarget
from aspen.state.kv.commands import Comparison as Comparison
from aspen.state.kv.commands import KvChange as KvChange
from aspen.state.kv.commands import TxnDelete as TxnDelete
from aspen.state.kv.commands import TxnGet as TxnGet
from aspen.state.kv.commands import TxnPut as TxnPut
from aspen.state.ports import Consistency as Consistency
