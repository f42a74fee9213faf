"""Serves `/metrics`, in the Prometheus text format."""

from __future__ import annotations

from collections.abc import Awaitable, Callable

from prometheus_client.exposition import CONTENT_TYPE_PLAIN_0_0_4

from aspen.http.server.reply import Reply, Response
from aspen.http.server.routing import Call, Caller, Router
from aspen.operations import admin as operations


def add_metrics(router: Router, render: Callable[[Caller], Awaitable[bytes]]) -> None:
    async def get(call: Call) -> Response:
        headers = {"Content-Type": CONTENT_TYPE_PLAIN_0_0_4, "Cache-Control": "no-store"}
        return Reply(body=await render(call.caller), headers=headers)

    router.add({operations.METRICS: get})
