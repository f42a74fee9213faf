"""Which certificate a cluster orders, when its members have different ACME settings.

All members serve one certificate, so the order must not depend on which of them leads. Each member publishes
what its settings ask for, and `reconcile` combines these requests.
"""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_address
from typing import Final, NamedTuple

import msgspec

from aspen.config import CertMode, HttpsConfig, is_address

_STAGING: Final = HttpsConfig(letsencrypt_prod=False).directory_url


class Issuer(NamedTuple):
    directory_url: str
    profile: str | None


class WantedCertificate(msgspec.Struct, frozen=True, array_like=True):
    authority: str
    """URL of the ACME directory."""
    names: tuple[str, ...]
    profile: str | None

    @property
    def issuer(self) -> Issuer:
        return Issuer(self.authority, self.profile)


def wanted_by(https: HttpsConfig | None) -> WantedCertificate | None:
    """What a node's settings ask for; None if they don't use ACME."""
    if https is None or https.mode is not CertMode.LETS_ENCRYPT:
        return None
    names = [name.lower().rstrip(".") for name in https.domains]
    names = [str(ip_address(name)) if is_address(name) else name for name in names]
    return WantedCertificate(https.directory_url, tuple(dict.fromkeys(names)), https.acme_profile)


def reconcile(requests: Sequence[WantedCertificate], current: Issuer | None) -> WantedCertificate:
    """One certificate for the names of all members, whose requests are in the order of their node ids.

    If they disagree on the CA or the profile, any other CA wins over Let's Encrypt's staging CA, which
    clients don't trust. Next, the issuer of the current certificate stays until no member asks for it.
    """
    chosen = max(requests, key=lambda each: (each.authority != _STAGING, each.issuer == current))
    names = dict.fromkeys(name for each in requests for name in each.names)
    return WantedCertificate(chosen.authority, tuple(names), chosen.profile)
