"""The certificate of HTTPS, DoT and DoQ, and the listeners of DNS over TLS and over QUIC."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final, Literal

import blake3
from prometheus_client.metrics_core import Metric

from aspen import limits
from aspen.cluster.duties import Duty
from aspen.cluster.level import process_of
from aspen.config import CertMode, ClusterBootstrapConfig, HttpsConfig
from aspen.dns.server.answers import MessageAnswers, Padding
from aspen.dns.server.sockets import adopt_udp, bind_tcp, bind_udp
from aspen.dns.server.stream import TcpServer
from aspen.dns.wire.name import name_from_text
from aspen.dns.zones.record_input import RecordChange
from aspen.errors import CertificateError, ConfigError, NetworkError, ZoneError
from aspen.http.acme_challenge import add_acme_challenge
from aspen.http.admin.health import Check, HealthState
from aspen.http.server.listeners import Https, HttpServer
from aspen.identity import Identity
from aspen.identity.key_encryption import Box
from aspen.node.base import NodeBase, Part
from aspen.node.dns import NodeDns
from aspen.tcp.clients import Clients
from aspen.telemetry.metrics import counter, gauge
from aspen.tls.acme import AcmeDuty, AlpnAnswers
from aspen.tls.certificates import Certificates, Files, SelfSigned, Shared, certificate_metrics
from aspen.tls.doq import DoqServer
from aspen.tls.listener import TlsListener
from aspen.tls.order_selection import WantedCertificate, wanted_by
from aspen.zones.dnssec.parent_checks import ServersByDns
from aspen.zones.edit.author import ZoneAuthor
from aspen.zones.edit.proposing import PlainChanges

_RESET_CONTEXT: Final = "aspen 2026 doq reset identity v1"
_DOT: Final = "dot"  # RFC 7858's registered ALPN


class Tls(Part):
    def __init__(self, node: NodeBase) -> None:
        """Raises `ConfigError` if the certificate can't be loaded."""
        super().__init__(node)
        self.config = https = node.config.dns_server.https_config
        self._own_request = wanted_by(https)
        self._shared: Shared | None = None
        self._acme: AcmeDuty | None = None
        self.certificates = None if https is None else self._load(https)

    def _load(self, https: HttpsConfig) -> Certificates:
        if https.mode is CertMode.MANUAL:
            assert https.cert_file is not None  # `validate` has seen to it
            assert https.key_file is not None
            return Certificates(Files(Path(https.cert_file), Path(https.key_file)))
        node = self.node
        self_signed = SelfSigned(node.config.data_path / "tls", https.domains or _own_names(node.config))
        if https.mode is CertMode.LETS_ENCRYPT:
            self._shared = Shared(node.settings, Box(node.cookies), self_signed)
            return Certificates(self._shared)
        return Certificates(self_signed)

    def https(self) -> Https | None:
        """The settings of the HTTPS listener, if there is one."""
        node, https = self.node, self.config
        if https is None or self.certificates is None:
            return None
        is_asked = https.mode is CertMode.LETS_ENCRYPT and https.acme_challenge == "tls-alpn-01"
        challenged = AlpnAnswers(node.settings, node.proposer).context if is_asked else None
        return Https((node.config.https_host, https.port), self.certificates.context, challenged)

    async def start(self) -> None:
        node = self.node
        if self.config is not None and self._own_request is not None:
            records = AcmeRecords(node.zone_changes, node.signing.others)
            self._acme = AcmeDuty(
                self.config,
                node.proposer,
                node.settings,
                Box(node.cookies),
                records,
                lambda: list(self._requests().values()),
            )
        if self.certificates is not None:
            self.certificates.start()
            self.opened.push_async_callback(self.certificates.stop)

    def routes(self, http: HttpServer) -> None:
        add_acme_challenge(http.router, self.node.settings, self.node.proposer)

    def duties(self) -> Iterator[Duty]:
        if self._acme is not None:
            yield self._acme

    def metrics(self) -> Iterator[Metric]:
        if self.certificates is not None:
            yield from certificate_metrics(self.certificates)
        if (acme := self._acme) is None:
            return
        yield counter("aspen_acme_orders", "ACME orders that this node attempted as the leader.", acme.orders)
        yield counter("aspen_acme_order_failures", "Those of them that failed.", acme.failures)
        meaning = "1 if the cluster's last ACME order failed and its certificate is still needed."
        yield gauge("aspen_acme_last_order_failed", meaning, acme.last_order_failed)
        meaning = "Names in this node's domains for which it serves no certificate from the CA."
        yield gauge("aspen_acme_uncovered_names", meaning, len(self._uncovered_names()))

    def checks(self) -> Iterator[Check]:
        validity = check_certificate(self.certificates, self.node.now_s())
        problems = list(self._acme_problems())
        if not problems:
            yield validity
            return
        is_expired = validity.status is HealthState.UNHEALTHY
        status = HealthState.UNHEALTHY if is_expired else HealthState.DEGRADED
        yield Check(validity.name, status, "; ".join(filter(None, [validity.reason, *problems])))

    def _acme_problems(self) -> Iterator[str]:
        if self._acme is None or self._shared is None:
            return
        if self._shared.is_fallback:
            yield "the certificate is self-signed until the CA issues one"
        elif uncovered := self._uncovered_names():
            yield f"the certificate doesn't cover {', '.join(uncovered)}"
        if self._acme.last_order_failed:
            yield "the last ACME order failed: search the leader's log for `no certificate`"
        requests = self._requests()
        own = requests[self.node.node_id]
        if others := [str(node_id) for node_id, each in requests.items() if each.issuer != own.issuer]:
            yield f"the ACME CA or profile differs from that of node {', '.join(others)}"

    def _uncovered_names(self) -> list[str]:
        """The names in `domains` that the CA hasn't certified."""
        if self._own_request is None or self._shared is None or self.certificates is None:
            return []
        certified = () if self._shared.is_fallback else self.certificates.bundle.names
        return [name for name in self._own_request.names if name not in certified]

    def _requests(self) -> dict[int, WantedCertificate]:
        """The certificates that the members ask for, sorted by node id. Older versions don't publish one."""
        node = self.node
        node_ids = [member.node_id for member in node.consensus.roster.members]
        requests = {node_id: process_of(node.settings, node_id).certificate for node_id in node_ids}
        requests[node.node_id] = self._own_request  # the published one may predate a restart
        return {node_id: each for node_id, each in sorted(requests.items()) if each is not None}


def _own_names(config: ClusterBootstrapConfig) -> list[str]:
    """Names for a self-signed certificate, if none are configured."""
    given = [config.https_host, config.encrypted_dns_host]
    return ["localhost", "127.0.0.1", "::1", *(host for host in given if host not in ("", "0.0.0.0", "::"))]  # noqa: S104


def check_certificate(certificates: Certificates | None, wall_s: float) -> Check:
    """The certificate of HTTPS, DoT and DoQ. For short-lived ones the warning comes later."""
    name = "certificate"
    if certificates is None:
        return Check(name)
    bundle = certificates.bundle
    left_s = bundle.not_after_s - wall_s
    if left_s <= 0:
        return Check(name, HealthState.UNHEALTHY, f"the certificate expired {-left_s / 86_400:.1f} days ago")
    life_s = bundle.not_after_s - bundle.not_before_s
    if left_s < min(limits.CERTIFICATE_WARN_S, life_s * limits.CERTIFICATE_WARN_PART):
        return Check(name, HealthState.DEGRADED, f"the certificate expires in {left_s / 86_400:.1f} days")
    return Check(name)


class AcmeRecords:
    """Answers DNS-01 challenges (RFC 8555 §8.4) in the cluster's zones: `acme.ChallengeRecords`."""

    def __init__(self, changes: PlainChanges, servers: ServersByDns) -> None:
        self._author, self._zones, self._servers = ZoneAuthor(changes), changes.zones, servers

    async def add(self, name: str, text: str) -> None:
        await self._change("add", name, text)

    async def remove(self, name: str, text: str) -> None:
        await self._change("delete", name, text)

    async def lacking(self, name: str, text: str) -> list[str]:
        """Servers that can't be asked from here aren't waited for: the authority may reach them."""
        owner = name_from_text(f"_acme-challenge.{name}.")
        if (apex := self._apex(owner)) is None:
            return []
        try:
            answers = await self._servers.texts(apex, owner)
        except NetworkError:
            return []
        wanted = bytes((len(text),)) + text.encode()
        return [each.server for each in answers if not each.failure and wanted not in each.rdatas]

    def _apex(self, owner: bytes) -> bytes | None:
        zone = self._zones.find(owner)
        return None if zone is None else zone.apex

    async def _change(self, op: Literal["add", "delete"], name: str, text: str) -> None:
        owner = f"_acme-challenge.{name}."
        if (apex := self._apex(name_from_text(owner))) is None:
            raise CertificateError(f"{name} is in none of the cluster's zones, so dns-01 can't prove it")
        try:
            await self._author.change(apex, [RecordChange(op, owner, "TXT", (text,), ttl=0)])
        except ZoneError as error:
            raise CertificateError(f"the record {owner} can't be changed: {error}") from None


class EncryptedDns(Part):
    """DNS over TLS and DNS over QUIC, if there is a certificate."""

    def __init__(self, node: NodeBase, dns: NodeDns, tls: Tls) -> None:
        super().__init__(node)
        self._dns, self._tls = dns, tls

    async def start(self) -> None:
        https, certificates = self._tls.config, self._tls.certificates
        if https is not None and certificates is not None:
            if https.enable_dot:
                self._start_dot(https.dot_port, certificates)
            if https.enable_doq:
                self._start_doq(https.doq_port, certificates)

    def _start_dot(self, port: int, certificates: Certificates) -> None:
        host, dns = self.node.config.encrypted_dns_host, self._dns
        try:
            sock = self.node.sockets.stream("dot") or bind_tcp(host, port)
        except OSError as error:
            raise ConfigError(f"DoT can't bind {host}:{port}: {error}") from None
        dot = TcpServer(dns.view, defer=dns.defer, encrypted=True)
        dns.add_transport("tls", dot)
        self.opened.push_async_callback(dot.close)
        # Clients of RFC 7858 need name no ALPN; DNS is all that is spoken here.
        listener = TlsListener(
            lambda: certificates.context(_DOT),
            lambda _alpn: dot.new_connection(),
            clients=Clients(self.node.config.proxy_networks),
        )
        self.opened.push_async_callback(listener.close)
        listener.start(sock)

    def _start_doq(self, port: int, certificates: Certificates) -> None:
        host, dns = self.node.config.encrypted_dns_host, self._dns
        try:
            given = self.node.sockets.datagram("doq")
            (sock,) = adopt_udp(given, 1) if given else bind_udp(host, port, 1)
        except OSError as error:
            raise ConfigError(f"DoQ can't bind {host}:{port}: {error}") from None
        answers = MessageAnswers(dns.view, Padding.EDNS, defer=dns.defer)
        dns.add_transport("quic", answers)
        # A key of its own: were it the endpoint's, this port could be asked for the tokens that end the
        # connections between nodes (RFC 9000 §21.11).
        seed = blake3.blake3(self.node.identity.seed, derive_key_context=_RESET_CONTEXT).digest()
        doq = DoqServer(answers, certificates, Identity.from_seed(seed))
        self.opened.callback(doq.stop)
        doq.listen(sock)
