"""The TLS certificate used by HTTPS, DoT and DoQ, and the DoT and DoQ listeners."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from typing import Final

import blake3

from aspen.cluster.certificate_routes import add_certificates
from aspen.cluster.level import member_process
from aspen.config import CertMode, ClusterBootstrapConfig, HttpsConfig
from aspen.errors import BindError
from aspen.http.server.listeners import HTTP_ALPN, Https, HttpServer
from aspen.identity import Identity
from aspen.nameserver.connection_answers import MessageAnswers, Padding
from aspen.nameserver.doq import DoqServer
from aspen.nameserver.stream import TcpServer
from aspen.node.base import NodeBase, Part
from aspen.node.dns import NodeDns
from aspen.operations.cluster_types import MemberCertificate
from aspen.state.key_encryption import KeyEncryptor
from aspen.transport.sockets import adopt_udp, bind_each, bind_tcp, bind_udp
from aspen.transport.tcp.clients import Clients
from aspen.transport.tls.acme import AlpnResponder
from aspen.transport.tls.certificates import (
    Certificates,
    CertificateSource,
    ClusterSource,
    FileSource,
    SelfSigned,
)
from aspen.transport.tls.contexts import ClusterContexts, load_library
from aspen.transport.tls.listener import TlsListener

_RESET_CONTEXT: Final = "aspen 2026 doq reset identity v1"
DOT_ALPN: Final = "dot"  # RFC 7858's registered ALPN


class Tls(Part):
    """Loads the node's own certificate. `aspen.node.acme` looks after the one that the members share."""

    def __init__(self, node: NodeBase) -> None:
        """Raises `ConfigError` if the certificate can't be loaded."""
        super().__init__(node)
        self.config = https = node.config.dns_server.https_config
        self.cluster_contexts = ClusterContexts()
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
            source = ClusterSource(node.settings, KeyEncryptor(node.cluster_secrets), source)
        return Certificates(source, https.tls_library, node.now_s)

    def https(self) -> Https | None:
        """Return the settings of the HTTPS listener, or None if it is disabled."""
        node = self.node
        https = self.config
        if https is None or self.certificates is None:
            return None
        return Https(
            [(host, https.port) for host in node.config.https_hosts],
            self.certificates.context,
            AlpnResponder(node.settings, node.proposer).context,
            partial(self.cluster_contexts.select, HTTP_ALPN),
        )

    async def start(self) -> None:
        if self.certificates is not None:
            self.certificates.start()
            self.resources.push_async_callback(self.certificates.stop)

    def routes(self, http: HttpServer) -> None:
        add_certificates(http.router, self._member_certificates)

    def _member_certificates(self) -> list[MemberCertificate]:
        certificates = []
        for member in self.node.consensus.roster.members:
            process = member_process(self.node.settings, member.node_id)
            certificates.append(MemberCertificate(member.node_id, process.name, process.certificate_pem))
        return certificates


def _default_names(config: ClusterBootstrapConfig) -> list[str]:
    """Return the default names for a self-signed certificate."""
    hosts = [*config.https_hosts, *config.encrypted_dns_hosts]
    return ["localhost", "127.0.0.1", "::1", *(host for host in hosts if host not in ("", "0.0.0.0", "::"))]  # noqa: S104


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
        listener.select_context = partial(self._tls.cluster_contexts.select, (DOT_ALPN,))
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
