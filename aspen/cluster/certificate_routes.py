"""The route that lists the members' TLS certificates, for clients to trust."""

from __future__ import annotations

from collections.abc import Callable

from aspen.http.server.routing import Call, Router
from aspen.operations.admin import CERTIFICATES
from aspen.operations.cluster_types import MemberCertificate, MemberCertificates


def add_certificates(router: Router, certificates: Callable[[], list[MemberCertificate]]) -> None:
    async def get(call: Call) -> MemberCertificates:
        return MemberCertificates(certificates())

    router.add({CERTIFICATES: get})
