"""Run the leader's ACME task against in-memory settings, with a clock that the test controls."""

import ssl
import time

from cryptography.hazmat.primitives.asymmetric import ec

from aspen.config import HttpsConfig
from aspen.errors import NoRoom
from aspen.identity import ClusterSecret, ClusterSecrets
from aspen.state.key_encryption import KeyEncryptor
from aspen.state.settings import LmdbSettings, SettingPut
from aspen.transport.tls.acme import AcmeRenewalTask
from aspen.transport.tls.certificates import Bundle, decrypt_certificate, make_self_signed
from aspen.transport.tls.order_conditions import Conditions, NameAddresses
from aspen.transport.tls.order_selection import requested_certificate
from tests.support.real_node import COOKIE
from tests.support.state.one_member import OneMember

CERTIFICATE = "tls/certificate"
ACCOUNT = "tls/acme-account/"
CHALLENGE = "tls/acme-challenge/"
"""The names of stored settings."""


def conditions(served: str = "", resolved: str | None = "", traced: str = "") -> Conditions:
    """Describe a name that has these addresses in the cluster, at the resolver and by way of its parent."""
    answer = None if resolved is None else frozenset(resolved.split())
    name = NameAddresses("a.example", frozenset(served.split()), answer, frozenset(traced.split()) or None)
    return Conditions(addresses=(name,))


class Cluster(OneMember):
    """A single-member cluster, as seen by its leader."""

    def __init__(self, cookie: str = COOKIE) -> None:
        super().__init__()
        self.settings = LmdbSettings(self.store)
        self.cookies = ClusterSecrets(ClusterSecret(cookie))
        self.box = KeyEncryptor(self.cookies)
        self.under = self.settings.under
        self.seal = self.box.seal
        self.unseal = self.box.open
        self.unstorable: set[str] = set()
        """The settings whose writes fail with `NoRoom`."""
        self.is_behind = False
        """If True, reads return nothing until the next read barrier, as on a lagging member."""
        self.conditions = Conditions()

    async def read_conditions(self, names) -> Conditions:
        return self.conditions

    async def propose(self, command):
        if command.name in self.unstorable:
            raise NoRoom("no room")
        return await super().propose(command)

    async def barrier(self, consistency) -> None:
        assert consistency == "consistent"
        self.is_behind = False

    def get(self, name: str) -> bytes | None:
        return None if self.is_behind else self.settings.get(name)

    def put(self, name: str, value: bytes) -> None:
        self.apply(SettingPut(name, value))

    @property
    def served(self):
        """The stored certificate."""
        return decrypt_certificate(self.box, self.get(CERTIFICATE))


def acme_task(cluster: Cluster, authority, *domains: str, others=(), **settings) -> AcmeRenewalTask:
    """Build the leader's ACME task. `others` are the HTTPS settings of the other members."""
    ca_file = getattr(authority, "ca_file", None)
    settings |= {"acme_directory": authority.url, "acme_ca_file": ca_file and str(ca_file)}
    https = HttpsConfig(cert_mode="lets_encrypt", domains=list(domains) or ["localhost"], **settings)
    requests = [requested_certificate(config) for config in (https, *others)]
    return AcmeRenewalTask(
        lambda: https,
        cluster,
        cluster,
        cluster.box,
        cluster,
        lambda: requests,
        lambda name: https.acme_challenge,
        cluster.read_conditions,
    )


def make_bundle(*names: str, key=None) -> Bundle:
    key = key or ec.generate_private_key(ec.SECP256R1())
    return Bundle((make_self_signed(key, names or ["localhost"], time.time()),), key)


def client_context(*alpn: str) -> ssl.SSLContext:
    """Return a client context that trusts any certificate."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(alpn)
    return context


def now_ms() -> int:
    return time.time_ns() // 1_000_000
