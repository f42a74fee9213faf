"""Decides which certificate a cluster orders when its members have different ACME settings.

All members serve the same certificate, so its contents must not depend on which member is the leader. Each
member with `cert_mode = "lets_encrypt"` publishes the certificate that its settings call for, and `reconcile`
merges these requests with the one for `acme_domains`.
"""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_address
from typing import Final, NamedTuple

import msgspec

from aspen.config import CertMode, HttpsConfig, is_address

_STAGING_URL: Final = HttpsConfig(letsencrypt_prod=False).directory_url


class Issuer(NamedTuple):
    """A CA, identified by its ACME directory, and the certificate profile that is requested from it."""

    directory_url: str
    profile: str | None


class CertificateRequest(msgspec.Struct, frozen=True, array_like=True):
    """The CA, names and profile of a certificate to order."""

    authority: str
    """The URL of the CA's ACME directory."""
    names: tuple[str, ...]
    profile: str | None

    @property
    def issuer(self) -> Issuer:
        return Issuer(self.authority, self.profile)


class HttpsSettings(msgspec.Struct, frozen=True):
    """What a member publishes about its HTTPS settings, so that they can be compared."""

    has_standard_port: bool
    """Whether it listens on port 443."""
    acme_domains: tuple[str, ...]
    acme_directory: str | None
    acme_profile: str | None
    acme_challenge: str


def requested_certificate(https: HttpsConfig | None) -> CertificateRequest | None:
    """Return the certificate for a node's own `domains`, or None if that doesn't come from ACME."""
    if https is None or https.mode is not CertMode.LETS_ENCRYPT:
        return None
    names = [name.lower().rstrip(".") for name in https.domains]
    names = [str(ip_address(name)) if is_address(name) else name for name in names]
    return CertificateRequest(https.directory_url, tuple(dict.fromkeys(names)), https.acme_profile)


def reconcile(requests: Sequence[CertificateRequest], current: Issuer | None) -> CertificateRequest:
    """Merge the members' requests, sorted by node ID, into one certificate that covers all their names.

    The members may disagree on the CA or the profile. Let's Encrypt's staging CA is then the last choice,
    because clients do not trust it. Among the other requests, one for the current certificate's issuer wins.
    Any remaining tie goes to the member with the lowest node ID.
    """
    chosen = max(requests, key=lambda request: (request.authority != _STAGING_URL, request.issuer == current))
    names = dict.fromkeys(name for request in requests for name in request.names)
    return CertificateRequest(chosen.authority, tuple(names), chosen.profile)
