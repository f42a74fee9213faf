"""Answers to an ACME authority's challenges (RFC 8555 §8.3), on any node of the cluster.

The leader, who orders certificates, has put the answer into the replicated settings; the authority may
come to another node before that has applied it, so one that doesn't know asks the leader how far it is.
"""

from __future__ import annotations

import re
from typing import Final

from aiohttp import web

from aspen.http.server.errors import problem
from aspen.http.server.routing import Call, Router
from aspen.operations import BINARY, OCTETS, Operation, PathParameter, Right
from aspen.state.ports import Consistency, Proposer
from aspen.state.settings import LmdbSettings
from aspen.tls.acme import CHALLENGE

_TOKEN: Final = re.compile(r"[A-Za-z0-9_-]{20,128}")
_GET: Final = Operation(
    "GET /.well-known/acme-challenge/{token}",
    "Answer a certificate authority's challenge (RFC 8555 §8.3)",
    "The key authorization.",
    {OCTETS: BINARY},
    {404: "No challenge has this token."},
    in_path=(PathParameter("token", "The challenge's token."),),
    right=Right.PUBLIC,
    tag="certificates",
    ignores_unknown=True,
)


def add_acme_challenge(router: Router, settings: LmdbSettings, proposer: Proposer) -> None:
    async def get(_call: Call, token_untrusted: str) -> web.StreamResponse:
        answer = None
        if _TOKEN.fullmatch(token_untrusted):
            answer = settings.get(CHALLENGE + token_untrusted)
            if answer is None:
                await proposer.barrier(Consistency.CONSISTENT)
                answer = settings.get(CHALLENGE + token_untrusted)
        if answer is None:
            return problem(404, "not_found", "no challenge has this token")
        headers = {"Content-Type": OCTETS, "Cache-Control": "no-store"}
        return web.Response(body=answer, headers=headers)

    router.add({_GET: get})
