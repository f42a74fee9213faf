"""Python clients for Aspen's HTTP API.

- `Client` is a key-value client for a whole cluster. It retries requests and fails over between nodes.
- `NodeClient` talks to a single node and never retries. It also has the administrative operations.
- `SyncClient` is a blocking version of `Client`, for programs that don't use asyncio.
- `NodeZones` manages zones and records, and `Services` manages registered services.
- `Session`, `Lock`, `Semaphore`, `Election`, `Counter` and `Barrier` coordinate processes through keys.

All of them raise subclasses of `aspen.errors.ClientError`. The package imports nothing from the server except
errors, limits and the declarations of the HTTP operations.
"""

# These imports are lazy, so that importing `aspen.client.plain` doesn't load aiohttp.
lazy from aspen.client.calls import DEFAULT_ADDR as DEFAULT_ADDR
lazy from aspen.client.calls import compare as compare
lazy from aspen.client.calls import op_delete as op_delete
lazy from aspen.client.calls import op_get as op_get
lazy from aspen.client.calls import op_put as op_put
lazy from aspen.client.cluster import Client as Client
lazy from aspen.client.conditions import if_unchanged as if_unchanged
lazy from aspen.client.coordination import Barrier as Barrier
lazy from aspen.client.coordination import Counter as Counter
lazy from aspen.client.coordination import Election as Election
lazy from aspen.client.coordination import Lock as Lock
lazy from aspen.client.coordination import Semaphore as Semaphore
lazy from aspen.client.coordination import Session as Session
lazy from aspen.client.follow import KvUpdate as KvUpdate
lazy from aspen.client.idempotency import idempotent_writes as idempotent_writes
lazy from aspen.client.instance_checks import HealthCheck as HealthCheck
lazy from aspen.client.node import NodeClient as NodeClient
lazy from aspen.client.node import parse_addr as parse_addr
lazy from aspen.client.services import Services as Services
lazy from aspen.client.sync import SyncClient as SyncClient
lazy from aspen.client.zones import NodeZones as NodeZones
lazy from aspen.operations.audit import AuditEntry as AuditEntry
lazy from aspen.operations.audit import AuditPage as AuditPage
lazy from aspen.operations.checks import CheckConfig as CheckConfig
lazy from aspen.operations.checks import CheckStatus as CheckStatus
lazy from aspen.operations.folders import FolderChanged as FolderChanged
lazy from aspen.operations.folders import FolderPreview as FolderPreview
lazy from aspen.operations.kv_types import Change as Change
lazy from aspen.operations.kv_types import Changes as Changes
lazy from aspen.operations.kv_types import KvEntry as KvEntry
lazy from aspen.operations.kv_types import KvScan as KvScan
lazy from aspen.operations.kv_types import KvWritten as KvWritten
lazy from aspen.operations.kv_types import LeaseInfo as LeaseInfo
lazy from aspen.operations.kv_types import TxnResult as TxnResult
lazy from aspen.operations.problems import ClusterProblem as ClusterProblem
lazy from aspen.operations.problems import ProblemList as ProblemList
lazy from aspen.operations.problems import ProblemMember as ProblemMember
lazy from aspen.operations.problems import ProblemSubject as ProblemSubject
lazy from aspen.operations.queries import AnsweredQuery as AnsweredQuery
lazy from aspen.operations.queries import QueryCount as QueryCount
lazy from aspen.operations.queries import QueryEvent as QueryEvent
lazy from aspen.operations.queries import QueryMember as QueryMember
lazy from aspen.operations.queries import QueryRanking as QueryRanking
lazy from aspen.operations.queries import QueryStep as QueryStep
lazy from aspen.operations.queries import TopQueries as TopQueries
lazy from aspen.operations.registry import ServiceInstance as ServiceInstance
