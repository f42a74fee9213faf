"""A leader's duty to have a certificate, over settings in memory."""

import copy
import time

from cryptography.hazmat.primitives.asymmetric import ec
from one_member import OneMember

from aspen.config import HttpsConfig
from aspen.errors import NoRoom
from aspen.identity import ClusterSecret, ClusterSecrets
from aspen.state.ports import Consistency
from aspen.state.settings import LmdbSettings, SettingPut
from aspen.tls.acme import AcmeDuty
from aspen.tls.certificates import Box, Bundle, make_self_signed

BOX = Box(ClusterSecrets(ClusterSecret("correct horse battery")))


class Cluster(OneMember):
    """Its leader."""

    def __init__(self) -> None:
        super().__init__()
        self.settings = LmdbSettings(self.store)
        self.under = self.settings.under
        self.unstorable: set[str] = set()
        """Settings for which there is no room."""
        self.is_behind = False
        """Whether it knows nothing until it asks for a barrier, as another member may."""
        self.barriers = 0

    async def propose(self, command):
        if command.name in self.unstorable:
            raise NoRoom("no room")
        return await super().propose(command)

    async def barrier(self, consistency: Consistency) -> None:
        assert consistency is Consistency.CONSISTENT
        self.barriers += 1
        self.is_behind = False

    def get(self, name: str) -> bytes | None:
        return None if self.is_behind else self.settings.get(name)

    def put(self, name: str, value: bytes) -> None:
        self.apply(SettingPut(name, value))

    def follower(self):
        other = copy.copy(self)
        other.is_behind = True
        return other


def duty(cluster: Cluster, authority, *domains: str, box: Box = BOX, **settings) -> AcmeDuty:
    ca_file = getattr(authority, "ca_file", None)
    settings |= {"acme_directory": authority.url, "acme_ca_file": ca_file and str(ca_file)}
    https = HttpsConfig(cert_mode="lets_encrypt", domains=list(domains) or ["localhost"], **settings)
    return AcmeDuty(https, cluster, cluster, box, cluster)


def made(*names: str, now_s: float = 0) -> Bundle:
    key = ec.generate_private_key(ec.SECP256R1())
    return Bundle((make_self_signed(key, names or ["localhost"], now_s or time.time()),), key)


def now_ms() -> int:
    return time.time_ns() // 1_000_000
