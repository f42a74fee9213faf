"""The route that lists the members' TLS certificates, for clients to trust."""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from aspen.http.server.routing import Call, Router
from aspen.operations.admin import CERTIFICATES


class MemberCertificate(msgspec.Struct, frozen=True):
    node_id: int
    name: str
    pem: str
    """The certificate that the member last reported. Empty if it has no HTTPS."""


class MemberCertificates(msgspec.Struct, frozen=True):
    members: list[MemberCertificate]


def add_certificates(router: Router, certificates: Callable[[], list[MemberCertificate]]) -> None:
    async def get(call: Call) -> MemberCertificates:
        return MemberCertificates(certificates())

    router.add({CERTIFICATES: get})
