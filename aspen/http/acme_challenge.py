"""Serves ACME HTTP-01 challenges (RFC 8555 §8.3) on every node of the cluster.

The leader orders certificates and stores each key authorization in the replicated settings. The CA may
contact any node, including a node that hasn't applied that write yet. If a node doesn't find a token, it
therefore catches up with the leader and checks again.
"""

from __future__ import annotations

import re
from typing import Final

from aspen.http.server.errors import problem
from aspen.http.server.reply import Reply, Response
from aspen.http.server.routing import Call, Router
from aspen.operations import BINARY, OCTETS, Operation, PathParameter, Permission
from aspen.state.ports import Consistency, Proposer
from aspen.state.settings import LmdbSettings
from aspen.transport.tls.acme import CHALLENGES

_TOKEN: Final = re.compile(r"[A-Za-z0-9_-]{20,128}")
_TOKEN_IN_PATH: Final = PathParameter("token", "The challenge's token.")
_GET: Final = Operation(
    "GET /.well-known/acme-challenge/{token}",
    summary="Answer a certificate authority's challenge (RFC 8555 §8.3)",
    response_description="The key authorization.",
    answer={OCTETS: BINARY},
    errors={404: "Unknown challenge token."},
    in_path=(_TOKEN_IN_PATH,),
    right=Permission.PUBLIC,
    tag="certificates",
    ignores_unknown=True,
)


def add_acme_challenge(router: Router, settings: LmdbSettings, proposer: Proposer) -> None:
    async def get(_call: Call, token_untrusted: str) -> Response:
        authorization = None
        if _TOKEN.fullmatch(token_untrusted):
            authorization = CHALLENGES.get(settings, token_untrusted)
            if authorization is None:
                await proposer.barrier(Consistency.CONSISTENT)
                authorization = CHALLENGES.get(settings, token_untrusted)
        if authorization is None:
            return problem(404, "not_found", "unknown challenge token")
        headers = {"Content-Type": OCTETS, "Cache-Control": "no-store"}
        return Reply(body=authorization, headers=headers)

    router.add({_GET: get}, {_TOKEN_IN_PATH: str})
