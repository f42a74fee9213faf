"""The TLS certificate used by HTTPS, DoT and DoQ, and the DoT and DoQ listeners."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from ipaddress import ip_address
from pathlib import Path
from typing import Final, Literal

import blake3
from prometheus_client.metrics_core import Metric

from aspen import limits
from aspen.cluster.duties import LeaderTask
from aspen.cluster.level import member_process
from aspen.config import CertMode, ClusterBootstrapConfig, HttpsConfig, is_address
from aspen.dns.answer.lookup import AnswerContext, Upstream, resolve
from aspen.dns.wire.message import AAAA, A
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.record_input import RecordChange
from aspen.dns.zones.variant_name import ZoneName
from aspen.errors import BindError, CertificateError, NetworkError, ZoneError
from aspen.http.acme_challenge import add_acme_challenge
from aspen.http.admin.certificates import MemberCertificate, add_certificates
from aspen.http.admin.health import Check, HealthState
from aspen.http.server.listeners import Https, HttpServer
from aspen.identity import Identity
from aspen.identity.key_encryption import KeyEncryptor
from aspen.nameserver.connection_answers import MessageAnswers, Padding
from aspen.nameserver.dht_fallback import UnknownKey
from aspen.nameserver.sockets import adopt_udp, bind_each, bind_tcp, bind_udp
from aspen.nameserver.stream import TcpServer
from aspen.node.base import NodeBase, Part
from aspen.node.dns import NodeDns
from aspen.problems import codes
from aspen.problems.report import Observation
from aspen.tcp.clients import Clients
from aspen.telemetry.metrics import counter, gauge
from aspen.tls.acme import AcmeRenewalTask, AlpnResponder
from aspen.tls.certificates import (
    Certificates,
    CertificateSource,
    ClusterSource,
    FileSource,
    SelfSigned,
    certificate_metrics,
)
from aspen.tls.contexts import load_library
from aspen.tls.doq import DoqServer
from aspen.tls.listener import TlsListener
from aspen.tls.order_conditions import Conditions, NameAddresses
from aspen.tls.order_selection import CertificateRequest, requested_certificate
from aspen.zones.dnssec.parent_checks import ServerChecker
from aspen.zones.edit.commit import ZoneCommitter
from aspen.zones.edit.editor import ZoneEditor

_RESET_CONTEXT: Final = "aspen 2026 doq reset identity v1"
DOT_ALPN: Final = "dot"  # RFC 7858's registered ALPN


class Tls(Part):
    """Loads the node's certificate. With ACME, the members share a certificate that the leader renews."""

    def __init__(self, node: NodeBase, served: Callable[[], AnswerContext | None]) -> None:
        """`served` returns the DNS server's data. Raises `ConfigError` if the certificate can't be loaded."""
        super().__init__(node)
        self._served = served
        self.config = https = node.config.dns_server.https_config
        self._own_request = requested_certificate(https)
        self._cluster_source: ClusterSource | None = None
        self._acme: AcmeRenewalTask | None = None
        self.certificates = None if https is None else self._load(https)

    def _load(self, https: HttpsConfig) -> Certificates:
        load_library(https.tls_library)  # Report a missing package now, and not at the first connection.
        node = self.node
        source: CertificateSource
        if https.cert_file is not None and https.key_file is not None:
            source = FileSource(Path(https.cert_file), Path(https.key_file))
        else:
            source = SelfSigned(node.config.data_path / "tls", https.domains or _default_names(node.config))
        if https.mode is CertMode.LETS_ENCRYPT:
            source = self._cluster_source = ClusterSource(
                node.settings, KeyEncryptor(node.cluster_secrets), source
            )
        return Certificates(source, https.tls_library, node.now_s)

    def https(self) -> Https | None:
        """Return the settings of the HTTPS listener, or None if it is disabled."""
        node = self.node
        https = self.config
        if https is None or self.certificates is None:
            return None
        uses_tls_alpn = https.mode is CertMode.LETS_ENCRYPT and https.acme_challenge == "tls-alpn-01"
        challenge_context = AlpnResponder(node.settings, node.proposer).context if uses_tls_alpn else None
        addresses = [(host, https.port) for host in node.config.https_hosts]
        return Https(addresses, self.certificates.context, challenge_context)

    async def start(self) -> None:
        node = self.node
        if self.config is not None and self._own_request is not None:
            server_checker = node.dnssec.server_checker
            records = AcmeRecords(node.zone_changes, server_checker)
            self._acme = AcmeRenewalTask(
                self.config,
                node.proposer,
                node.settings,
                KeyEncryptor(node.cluster_secrets),
                records,
                lambda: list(self._certificate_requests().values()),
                records.conditions if self.config.acme_challenge == "dns-01" else self._address_conditions,
            )
        if self.certificates is not None:
            self.certificates.start()
            self.resources.push_async_callback(self.certificates.stop)

    async def _address_conditions(self, names: Sequence[str]) -> Conditions:
        """Find out whether a CA that connects to these names would reach the cluster."""
        results = await asyncio.gather(*(self._addresses(name) for name in names if not is_address(name)))
        return Conditions(addresses=tuple(result for result in results if result is not None))

    async def _addresses(self, name: str) -> NameAddresses | None:
        """Return None if other servers have the answer."""
        if (context := self._served()) is None:
            return None
        owner = name_from_text(f"{name}.")
        served: set[str] = set()
        for rrtype in (A, AAAA):
            try:
                resolution = resolve(context, owner, rrtype, client=None, upstream=Upstream.STOP)
            except UnknownKey:
                return None
            if resolution.upstream_name or not resolution.authoritative:
                return None
            rrsets = (records for records in resolution.answer if records.rrtype == rrtype)
            served.update(str(ip_address(rdata)) for records in rrsets for rdata in records.rdatas)
        resolved = await self.node.dnssec.server_checker.look_up(owner)
        return NameAddresses(name, frozenset(served), resolved)

    def routes(self, http: HttpServer) -> None:
        add_acme_challenge(http.router, self.node.settings, self.node.proposer)
        add_certificates(http.router, self._member_certificates)

    def _member_certificates(self) -> list[MemberCertificate]:
        certificates = []
        for member in self.node.consensus.roster.members:
            process = member_process(self.node.settings, member.node_id)
            certificates.append(MemberCertificate(member.node_id, process.name, process.certificate_pem))
        return certificates

    def leader_tasks(self) -> Iterator[LeaderTask]:
        if self._acme is not None:
            yield self._acme

    def metrics(self) -> Iterator[Metric]:
        if self.certificates is not None:
            yield from certificate_metrics(self.certificates)
        if (acme := self._acme) is None:
            return
        yield counter("aspen_acme_orders", "ACME orders that this node attempted as the leader.", acme.orders)
        yield counter("aspen_acme_order_failures", "ACME orders of this node that failed.", acme.failures)
        help_text = "1 if the cluster's last ACME order failed and its certificate is still needed."
        yield gauge("aspen_acme_last_order_failed", help_text, acme.last_order_failed)
        help_text = "Names in this node's domains for which it serves no certificate from the CA."
        yield gauge("aspen_acme_uncovered_names", help_text, len(self._uncovered_names()))

    def checks(self) -> Iterator[Check]:
        validity = check_certificate(self.certificates, self.node.now_s())
        problems = list(self._acme_problems())
        if not problems:
            yield validity
            return
        is_expired = validity.status is HealthState.UNHEALTHY
        status = HealthState.UNHEALTHY if is_expired else HealthState.DEGRADED
        reason = "; ".join(filter(None, [validity.reason, *problems]))
        acme = Observation(codes.ACME_FAILING, "; ".join(problems))
        yield Check(validity.name, status, reason, problems=(*validity.problems, acme))

    def _acme_problems(self) -> Iterator[str]:
        if self.config is None or self._acme is None or self._cluster_source is None:
            return
        if self._cluster_source.is_fallback:
            kind = "self-signed" if self.config.cert_file is None else "read from cert_file"
            yield f"the certificate is {kind} until the CA issues one"
        elif uncovered := self._uncovered_names():
            yield f"the certificate doesn't cover {', '.join(uncovered)}"
        if self._acme.last_order_failed:
            yield "the last ACME order failed: search the leader's log for `acme_order_failed`"
        requests = self._certificate_requests()
        own_request = requests[self.node.node_id]
        differing_ids = [
            str(node_id) for node_id, request in requests.items() if request.issuer != own_request.issuer
        ]
        if differing_ids:
            yield f"the ACME CA or profile differs from the one configured on node {', '.join(differing_ids)}"

    def _uncovered_names(self) -> list[str]:
        """Return the names in `domains` that no CA-issued certificate covers."""
        if self._own_request is None or self._cluster_source is None or self.certificates is None:
            return []
        covered_names = () if self._cluster_source.is_fallback else self.certificates.bundle.names
        return [name for name in self._own_request.names if name not in covered_names]

    def _certificate_requests(self) -> dict[int, CertificateRequest]:
        """Return the members' certificate requests, sorted by node ID."""
        node = self.node
        node_ids = [member.node_id for member in node.consensus.roster.members]
        requests = {node_id: member_process(node.settings, node_id).certificate for node_id in node_ids}
        requests[node.node_id] = self._own_request  # The published request may predate a restart.
        return {node_id: request for node_id, request in sorted(requests.items()) if request is not None}


def _default_names(config: ClusterBootstrapConfig) -> list[str]:
    """Return the default names for a self-signed certificate."""
    hosts = [*config.https_hosts, *config.encrypted_dns_hosts]
    return ["localhost", "127.0.0.1", "::1", *(host for host in hosts if host not in ("", "0.0.0.0", "::"))]  # noqa: S104


def check_certificate(certificates: Certificates | None, wall_s: float) -> Check:
    """Check the expiry of the TLS certificate. A short-lived certificate gets a shorter warning period."""
    name = "certificate"
    if certificates is None:
        return Check(name)
    bundle = certificates.bundle
    remaining_s = bundle.not_after_s - wall_s
    if remaining_s <= 0:
        reason = f"the certificate expired {-remaining_s / 86_400:.1f} days ago"
        return Check.failed(name, HealthState.UNHEALTHY, reason, codes.CERTIFICATE_EXPIRED)
    lifetime_s = bundle.not_after_s - bundle.not_before_s
    if remaining_s < min(limits.CERTIFICATE_WARN_S, lifetime_s * limits.CERTIFICATE_WARN_FRACTION):
        reason = f"the certificate expires in {remaining_s / 86_400:.1f} days"
        return Check.failed(name, HealthState.DEGRADED, reason, codes.CERTIFICATE_EXPIRING)
    return Check(name)


class AcmeRecords:
    """Publishes DNS-01 challenges (RFC 8555 §8.4) in the cluster's zones. See `acme.ChallengeRecords`."""

    def __init__(self, changes: ZoneCommitter, server_checker: ServerChecker) -> None:
        self._editor = ZoneEditor(changes)
        self._zones = changes.zones
        self._server_checker = server_checker

    async def add(self, name: str, text: str) -> None:
        await self._change("add", name, text)

    async def remove(self, name: str, text: str) -> None:
        await self._change("delete", name, text)

    async def servers_without_record(self, name: str, text: str) -> list[str]:
        """Return the zone's nameservers that don't serve the challenge record yet.

        Servers that we can't query are not included, because the CA may still be able to reach them.
        """
        owner = name_from_text(f"_acme-challenge.{name}.")
        if (apex := self._find_apex(owner)) is None:
            return []
        try:
            txt_responses = await self._server_checker.query_txt(apex, owner)
        except NetworkError:
            return []
        expected_rdata = bytes((len(text),)) + text.encode()  # A TXT string is prefixed with its length.
        return [
            response.server
            for response in txt_responses
            if not response.failure and expected_rdata not in response.rdatas
        ]

    async def conditions(self, names: Sequence[str]) -> Conditions:
        """Find the names whose challenge record would have no zone."""
        obstacles = (
            f"{name} is not in any of the cluster's zones, so dns-01 can't validate it"
            for name in names
            if self._find_apex(name_from_text(f"_acme-challenge.{name.removeprefix('*.')}.")) is None
        )
        return Conditions(tuple(obstacles))

    def _find_apex(self, owner: bytes) -> bytes | None:
        zone = self._zones.find(owner, views=())  # The CA is in no view.
        return None if zone is None else zone.apex

    async def _change(self, op: Literal["add", "delete"], name: str, text: str) -> None:
        owner = f"_acme-challenge.{name}."
        if (apex := self._find_apex(name_from_text(owner))) is None:
            raise CertificateError(
                f"{name} is not in any of the cluster's zones, so dns-01 can't validate it"
            )
        try:
            await self._editor.change(ZoneName(apex), [RecordChange(op, owner, "TXT", (text,), ttl=0)])
        except ZoneError as error:
            raise CertificateError(f"the record {owner} can't be changed: {error}") from None


class EncryptedDns(Part):
    """Serves DNS over TLS and DNS over QUIC, if a certificate is configured."""

    def __init__(self, node: NodeBase, dns: NodeDns, tls: Tls) -> None:
        super().__init__(node)
        self._dns = dns
        self._tls = tls
        self.dot_listener: TlsListener | None = None
        self._servers: list[TcpServer | DoqServer] = []

    async def start(self) -> None:
        https = self._tls.config
        certificates = self._tls.certificates
        if https is not None and certificates is not None:
            if https.enable_dot:
                self._start_dot(https.dot_port, certificates)
            if https.enable_doq:
                self._start_doq(https.doq_port, certificates)

    async def drain(self) -> None:
        if self.dot_listener is not None:
            self.dot_listener.close()
        await asyncio.gather(*(server.drain() for server in self._servers))

    def _start_dot(self, port: int, certificates: Certificates) -> None:
        addresses = [(host, port) for host in self.node.config.encrypted_dns_hosts]
        dns = self._dns
        inherited = self.node.sockets.take_tcp("dot")
        sockets = inherited or bind_each(
            "DoT can't bind",
            addresses,
            lambda *address: [bind_tcp(*address)],
            setting="dns_server.https_config.dot_port",
        )
        dot = TcpServer(dns.responder, defer=dns.defer, encrypted=True)
        dns.add_transport("tls", dot)
        self.resources.push_async_callback(dot.close)
        # Ignore the client's ALPN. RFC 7858 doesn't require one, and this port serves nothing but DNS.
        self.dot_listener = listener = TlsListener(
            lambda: certificates.context(DOT_ALPN),
            lambda _alpn: dot.new_connection(),
            clients=Clients(self.node.config.proxy_networks),
            proxies=self.node.proxies,
        )
        self.resources.callback(listener.close)
        for sock in sockets:
            listener.start(sock)
        self._servers.append(dot)

    def _start_doq(self, port: int, certificates: Certificates) -> None:
        addresses = [(host, port) for host in self.node.config.encrypted_dns_hosts]
        dns = self._dns
        try:
            inherited = adopt_udp(self.node.sockets.take_udp("doq"), count=1)
        except OSError as error:
            raise BindError("DoQ can't use the sockets from systemd", error) from None
        sockets = inherited or bind_each(
            "DoQ can't bind",
            addresses,
            partial(bind_udp, count=1),
            setting="dns_server.https_config.doq_port",
        )
        answers = MessageAnswers(dns.responder, Padding.ALWAYS, defer=dns.defer)
        dns.add_transport("quic", answers)
        # Derive a separate key. With the node's own key, this port could be used to obtain the stateless
        # reset tokens of node-to-node connections (RFC 9000 §21.11).
        seed = blake3.blake3(self.node.identity.seed, derive_key_context=_RESET_CONTEXT).digest()
        doq = DoqServer(answers, certificates, Identity.from_seed(seed), self.node.proxies)
        self.resources.callback(doq.stop)
        for sock in sockets:
            doq.listen(sock)
        self._servers.append(doq)
