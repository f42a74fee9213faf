"""The public names of `aspen.client`, which imports this module lazily."""

from aspen.client.calls import DEFAULT_ADDR as DEFAULT_ADDR
from aspen.client.calls import compare as compare
from aspen.client.calls import op_delete as op_delete
from aspen.client.calls import op_get as op_get
from aspen.client.calls import op_put as op_put
from aspen.client.cluster import Client as Client
from aspen.client.coordination import Barrier as Barrier
from aspen.client.coordination import Counter as Counter
from aspen.client.coordination import Election as Election
from aspen.client.coordination import Lock as Lock
from aspen.client.coordination import Session as Session
from aspen.client.node import NodeClient as NodeClient
from aspen.client.node import parse_addr as parse_addr
from aspen.client.services import Services as Services
from aspen.client.sync import SyncClient as SyncClient
from aspen.client.zones import NodeZones as NodeZones
from aspen.operations.checks import CheckConfig as CheckConfig
from aspen.operations.checks import CheckStatus as CheckStatus
from aspen.operations.kv_types import Change as Change
from aspen.operations.kv_types import Changes as Changes
from aspen.operations.kv_types import KvEntry as KvEntry
from aspen.operations.kv_types import KvScan as KvScan
from aspen.operations.kv_types import KvWritten as KvWritten
from aspen.operations.kv_types import LeaseInfo as LeaseInfo
from aspen.operations.kv_types import TxnResult as TxnResult
from aspen.operations.registry import ServiceInstance as ServiceInstance
