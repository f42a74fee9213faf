"""Serves and trims the audit log. `NodeBase` connects the `Auditor`, which writes it, to the proposer."""

from __future__ import annotations

from collections.abc import Iterator

from prometheus_client.metrics_core import Metric

from aspen.base.telemetry.metrics import gauge
from aspen.cluster.audit.reader import AuditReader
from aspen.cluster.audit.retention import AuditRetention
from aspen.cluster.duties import LeaderTask
from aspen.http.server.listeners import HttpServer
from aspen.node.base import Part
from aspen.operations.audit import AUDIT
from aspen.state.audit.table import AuditTable


class NodeAudit(Part):
    def routes(self, http: HttpServer) -> None:
        http.router.add({AUDIT: AuditReader(self.node.proposer, self.node.store).get})

    def leader_tasks(self) -> Iterator[LeaderTask]:
        yield AuditRetention(self.node.proposer, self.node.store)

    def metrics(self) -> Iterator[Metric]:
        with self.node.store.read() as txn:
            totals = AuditTable(self.node.store, txn).totals()
        yield gauge("aspen_audit_log_entries", "Entries in the audit log.", totals.entries)
        yield gauge("aspen_audit_log_bytes", "Size of the entries in the audit log.", totals.size)
