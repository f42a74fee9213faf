"""The certificate that the members share: its orders, its problems, and port 443 for `acme_domains`.

Two settings ask for it. `acme_domains` is shared, and makes every member present the certificate next to its
own. `cert_mode = "lets_encrypt"` belongs to one member, and replaces that member's own certificate. Any
leader orders a single certificate for both.

Port 443 is only a few more sockets of the HTTPS listener, so it has the same routes, limits and workers.
"""

from __future__ import annotations

import asyncio
import errno
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from typing import Final

import lmdb
import structlog
from cryptography import x509
from msgspec.structs import replace
from prometheus_client.metrics_core import Metric

from aspen.base import limits
from aspen.base.telemetry.metrics import counter, gauge
from aspen.cluster.duties import LeaderTask
from aspen.cluster.health import checks, codes
from aspen.cluster.health.checks import Check
from aspen.cluster.health.merge import member_labels
from aspen.cluster.health.report import Observation
from aspen.cluster.level import Process, member_process
from aspen.cluster.member_configs import describe_unequal
from aspen.config import HttpsConfig, format_address, is_loopback
from aspen.config.sections import STANDARD_HTTPS_PORT
from aspen.errors import CertificateError, StorageError
from aspen.http.acme_challenge import add_acme_challenge
from aspen.http.server.listeners import HttpServer
from aspen.node.acme_dns import AcmeRecords, NameInspector
from aspen.node.base import NodeBase, Part
from aspen.node.dns import NodeDns
from aspen.node.http import Http
from aspen.node.replication import Replication
from aspen.node.status import Reachability
from aspen.node.tls import Tls
from aspen.state.key_encryption import KeyEncryptor
from aspen.transport.sockets import bind_tcp
from aspen.transport.tls.acme import NOT_INSTALLED, AcmeRenewalTask, is_installed
from aspen.transport.tls.certificates import Bundle, ClusterSource, certificate_metrics
from aspen.transport.tls.contexts import ClusterOffer
from aspen.transport.tls.order_conditions import Conditions
from aspen.transport.tls.order_selection import CertificateRequest, HttpsSettings, requested_certificate

log = structlog.get_logger("aspen.tls")

# The node is degraded when its certificate expires within 14 days or within a quarter of its lifetime,
# whichever is shorter. ACME renews earlier, when a third of the lifetime remains.
_CERTIFICATE_WARN_S: Final = 14 * 86_400
CERTIFICATE_WARN_FRACTION: Final = 1 / 4


_BIND_REMEDIES: Final[dict[int | None, str]] = {
    errno.EADDRINUSE: ": stop the program that has the port",
    errno.EACCES: ": give the node CAP_NET_BIND_SERVICE, as the supplied aspen.service does",
}


class StandardPort:
    """Adds port 443 to the addresses of the HTTPS listener, and removes it again."""

    def __init__(self, http: Http) -> None:
        self._server = http.server
        self._workers = http.workers
        self.is_added = False
        self.error = ""

    @property
    def is_open(self) -> bool:
        """Whether the node listens on port 443, which may be the configured port, or come from systemd."""
        addresses = self._server.https_addresses if self._server.is_open else []
        return self.is_added or any(port == STANDARD_HTTPS_PORT for _host, port in addresses)

    def open(self) -> None:
        """Listen on all addresses, or on none and set `error`."""
        listener = self._server.tls
        if listener is None or self.is_open:
            return
        sockets = []
        for host in dict.fromkeys(host for host, _port in self._server.https_addresses):
            try:
                sockets.append(bind_tcp(host, STANDARD_HTTPS_PORT))
                listener.start(sockets[-1])
            except OSError as error:
                listener.close_port(STANDARD_HTTPS_PORT)
                self._record_error(format_address((host, STANDARD_HTTPS_PORT)), error)
                return
        self._workers.share_https_sockets(sockets)
        self.is_added = True
        self.error = ""
        log.info("https_port_opened", port=STANDARD_HTTPS_PORT)

    def _record_error(self, address: str, error: OSError) -> None:
        reason = f"it can't listen on {address} ({error.strerror}){_BIND_REMEDIES.get(error.errno, '')}"
        if reason != self.error:
            log.warning("https_port_unavailable", reason=reason)
        self.error = reason

    def close(self) -> None:
        self.error = ""
        if self.is_added and self._server.tls is not None:
            self._server.tls.close_port(STANDARD_HTTPS_PORT)
            self._workers.close_https_port(STANDARD_HTTPS_PORT)
            self.is_added = False
            log.info("https_port_closed", port=STANDARD_HTTPS_PORT)


class Acme(Part):
    """This part follows `Http`, whose listener it extends."""

    def __init__(
        self,
        node: NodeBase,
        tls: Tls,
        http: Http,
        dns: NodeDns | None,
        replication: Replication,
        reachability: Callable[[], Reachability],
    ) -> None:
        super().__init__(node)
        self._tls = tls
        self._workers = http.workers
        self._replication = replication
        self._reachability = reachability
        self._port = StandardPort(http)
        self._is_serving = False
        encryptor = KeyEncryptor(node.cluster_secrets)
        self._source = ClusterSource(node.settings, encryptor)
        self._bundle: Bundle | None = None
        server_checker = node.dnssec.server_checker
        self._records = AcmeRecords(node.zone_changes, server_checker)
        self._inspector = NameInspector(lambda: dns.context if dns else None, server_checker)
        self._task = AcmeRenewalTask(
            self._https,
            node.proposer,
            node.settings,
            encryptor,
            self._records,
            self._requests,
            self._challenge_for,
            self._conditions,
        )
        self._publish()

    def _https(self) -> HttpsConfig:
        return self.node.config.dns_server.https_config or HttpsConfig()

    @property
    def _acme_names(self) -> tuple[str, ...]:
        return self.node.config.dns_server.acme_names

    # --- serving --------------------------------------------------------------------------------

    async def start(self) -> None:
        self._is_serving = True
        self._follow()
        self.keep_running(self._keep_following, "acme_domains")

    async def drain(self) -> None:
        self._is_serving = False

    def routes(self, http: HttpServer) -> None:
        add_acme_challenge(http.router, self.node.settings, self.node.proposer)

    def on_config_changed(self) -> None:
        self._follow()
        self.node.leader_task_runner.wake(self._task)

    def on_settings_changed(self) -> None:
        self._follow()

    async def _keep_following(self) -> None:
        """Notice a port that has become free, and a change of the node's own certificate."""
        while True:
            self._follow()
            await asyncio.sleep(limits.TLS_REFRESH_MS / 1_000)

    def _follow(self) -> None:
        if not self._is_serving:
            return
        if self._acme_names:
            self._port.open()
        else:
            self._port.close()
        self._publish()
        offer = self._offer()
        if offer != self._tls.cluster_contexts.offer:
            self._tls.cluster_contexts.use(offer)
            self._workers.use_offer(offer)

    def _publish(self) -> None:
        https = self._https()
        settings = HttpsSettings(
            self._port.is_open,
            self._acme_names,
            https.acme_directory,
            https.acme_profile,
            https.acme_challenge,
        )
        process = replace(self._replication.process, certificate=requested_certificate(https), https=settings)
        self._replication.publish(process)

    def _issued(self) -> Bundle | None:
        """Return the cluster's certificate. One that can't be read is replaced by the next order."""
        with suppress(CertificateError, StorageError, lmdb.Error):
            self._bundle = self._source.load(self.node.now_s()) or self._bundle
        return self._bundle

    def _offer(self) -> ClusterOffer | None:
        own = self._tls.certificates
        if own is None or not self._acme_names or (issued := self._issued()) is None:
            return None
        names = tuple(filter(issued.covers, self._acme_names))
        if not names:
            return None
        port = None
        if self._port.is_added or not self._port.is_open:
            port = STANDARD_HTTPS_PORT
            # On the other ports, clients may trust nothing but the node's own certificate.
            names = tuple(name for name in names if not own.bundle.covers(name))
        return ClusterOffer(issued.chain_pem, issued.key_pem, own.library, names, port)

    # --- ordering -------------------------------------------------------------------------------

    def leader_tasks(self) -> Iterator[LeaderTask]:
        yield self._task

    def _processes(self) -> dict[int, Process]:
        """Return what the members have published, sorted by node ID."""
        node = self.node
        node_ids = [member.node_id for member in node.consensus.roster.members]
        processes = {node_id: member_process(node.settings, node_id) for node_id in node_ids}
        processes[node.node_id] = self._replication.process  # The published one may predate a restart.
        return dict(sorted(processes.items()))

    def _requests(self) -> list[CertificateRequest]:
        requests = [process.certificate for process in self._processes().values() if process.certificate]
        if names := self._acme_names:
            # A member that is down would publish outdated names, so these come from the leader's settings.
            https = self._https()
            requests.append(CertificateRequest(https.production_url, names, https.acme_profile))
        return requests

    def _challenge_for(self, name: str) -> str:
        """Return the `acme_challenge` of a member that has the name in `domains`, preferably of this one."""
        for process in (self._replication.process, *self._processes().values()):
            domains = process.certificate.names if process.certificate else ()
            if process.https is not None and (name in domains or f"*.{name}" in domains):
                return process.https.acme_challenge
        return "tls-alpn-01" if name in self._acme_names else self._https().acme_challenge

    async def _conditions(self, names: Sequence[str]) -> Conditions:
        by_dns = [name for name in names if self._challenge_for(name) == "dns-01"]
        others = [name for name in names if name not in by_dns]
        addresses = await self._inspector.addresses(others, self._acme_names)
        return Conditions(self._records.obstacles(by_dns), addresses)

    # --- reporting ------------------------------------------------------------------------------

    def _wanted_names(self) -> list[str]:
        """Return the names for which this member should present the cluster's certificate."""
        own_request = requested_certificate(self._https())
        return list(dict.fromkeys((*(own_request.names if own_request else ()), *self._acme_names)))

    def _uncovered_names(self) -> list[str]:
        issued = self._issued()
        return [name for name in self._wanted_names() if issued is None or name not in issued.names]

    def _first_to_expire(self) -> Bundle | None:
        if self._tls.certificates is None:
            return None
        own = self._tls.certificates.bundle
        issued = self._bundle if self._tls.cluster_contexts.offer else None
        return own if issued is None or own.not_after_s < issued.not_after_s else issued

    def metrics(self) -> Iterator[Metric]:
        if self._tls.certificates is not None:
            yield from certificate_metrics(self._tls.certificates, self._first_to_expire())
        if not self._wanted_names():
            return
        task = self._task
        yield counter("aspen_acme_orders", "ACME orders that this node attempted as the leader.", task.orders)
        yield counter("aspen_acme_order_failures", "ACME orders of this node that failed.", task.failures)
        help_text = "1 if the cluster's last ACME order failed and its certificate is still needed."
        yield gauge("aspen_acme_last_order_failed", help_text, task.last_order_failed)
        help_text = "Names in this node's domains for which it serves no certificate from the CA."
        yield gauge("aspen_acme_uncovered_names", help_text, len(self._uncovered_names()))

    def health_checks(self) -> list[Check]:
        return [checks.CERTIFICATE]

    def observe(self) -> Iterator[Observation]:
        yield from check_certificate(self._first_to_expire(), self.node.now_s())
        failures = list(self._order_failures())
        if details := "; ".join([*self._missing_certificate(), *failures]):
            yield Observation(codes.ACME_FAILING if failures else codes.CERTIFICATE_PENDING, details)
        yield from self._setup_problems()

    def _missing_certificate(self) -> Iterator[str]:
        if not self._wanted_names():
            return
        if self._issued() is None:
            kind = "self-signed" if self._https().cert_file is None else "read from cert_file"
            yield f"the certificate is {kind} until the CA issues one"
        elif uncovered := self._uncovered_names():
            yield f"the certificate doesn't cover {', '.join(uncovered)}"

    def _order_failures(self) -> Iterator[str]:
        yield from self._findings().obstacles
        if self._wanted_names() and self._task.last_order_failed:
            yield "the last ACME order failed: search the leader's log for `acme_order_failed`"

    def _setup_problems(self) -> list[Observation]:
        reachability = self._reachability()
        labels = member_labels(reachability.names)
        # A member that is down or behind may merely have missed a change of the shared settings.
        absent = (*reachability.unreachable, *reachability.stalled)
        processes = {
            node_id: process
            for node_id, process in self._processes().items()
            if node_id in labels and node_id not in absent and process.version
        }
        problems = list(self._dns_problems())
        if faults := "; ".join(self._own_faults()):
            problems.append(Observation(codes.HTTPS_INCOMPLETE, faults))
        voters = self.node.consensus.roster.conf_state.voters
        values = {
            labels[node_id]: _values_to_compare(process, self._acme_names)
            for node_id, process in processes.items()
            if process.certificate_pem or node_id in voters
        }
        if differences := "; ".join(describe_unequal(values)):
            problems.append(Observation(codes.HTTPS_DIFFERS, differences))
        return problems

    def _findings(self) -> Conditions:
        return self._task.conditions if self.node.consensus.is_leader else Conditions()

    def _dns_problems(self) -> Iterator[Observation]:
        undelegated = [each for each in self._findings().addresses if each.seems_undelegated]
        if records := dict.fromkeys(record for each in undelegated for record in each.delegation):
            details = f"the parent zone needs {', '.join(f'`{record}`' for record in records)}"
            yield Observation(codes.DELEGATION_MISSING, details)

    def _is_confined_to_loopback(self) -> bool:
        """Return True if other machines reach the node's DNS, but not its HTTPS."""
        config = self.node.config
        return all(map(is_loopback, config.https_hosts)) and not all(map(is_loopback, config.dns_hosts))

    def _own_faults(self) -> Iterator[str]:
        if self._acme_names and self._tls.certificates is None:
            yield "it has no HTTPS: add [dns_server.https_config] to its configuration, and restart it"
        elif self._acme_names and self._is_confined_to_loopback():
            yield "its HTTPS is only on loopback: set `host` in [dns_server.https_config], and restart it"
        if self._port.error:
            yield self._port.error
        if not self._requests() or self.node.node_id not in self.node.consensus.roster.conf_state.voters:
            return
        if not is_installed():
            yield NOT_INSTALLED
        if (ca_file := self._https().acme_ca_file) and not os.access(ca_file, os.R_OK):
            yield f"it can't read acme_ca_file: copy {ca_file} to it"


def _values_to_compare(process: Process, acme_names: Sequence[str]) -> Iterator[tuple[str, object]]:
    """Yield what clients or the CA would notice. Addresses and self-signed certificates may differ."""
    https = process.https
    if (request := process.certificate) is not None:
        yield "the ACME CA", request.authority
        yield "the ACME profile", request.profile
        if https is not None:
            yield "acme_challenge", https.acme_challenge
    if not acme_names:
        yield "the certificate", _certificate_kind(process)
        if https is not None and process.certificate_pem:
            yield "port 443", "open" if https.has_standard_port else "closed"
    elif https is not None and process.certificate_pem:
        yield "acme_domains", sorted(https.acme_domains)
        yield "acme_directory", https.acme_directory
        yield "acme_profile", https.acme_profile


def _certificate_kind(process: Process) -> str:
    if process.certificate is not None:
        return "from ACME"
    if not process.certificate_pem:
        return "absent"
    certificate = x509.load_pem_x509_certificate(process.certificate_pem.encode())
    return "self-signed" if certificate.issuer == certificate.subject else "from files"


def check_certificate(bundle: Bundle | None, wall_s: float) -> Iterator[Observation]:
    """Check the expiry of a TLS certificate. A short-lived certificate gets a shorter warning period."""
    if bundle is None:
        return
    remaining_s = bundle.not_after_s - wall_s
    lifetime_s = bundle.not_after_s - bundle.not_before_s
    if remaining_s <= 0:
        details = f"the certificate expired {-remaining_s / 86_400:.1f} days ago"
        yield Observation(codes.CERTIFICATE_EXPIRED, details)
    elif remaining_s < min(_CERTIFICATE_WARN_S, lifetime_s * CERTIFICATE_WARN_FRACTION):
        details = f"the certificate expires in {remaining_s / 86_400:.1f} days"
        yield Observation(codes.CERTIFICATE_EXPIRING, details)
