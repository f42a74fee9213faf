"""A node's zones over HTTP and DNS, with a state in memory."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Coroutine
from typing import Any

from aiohttp import web
from one_member import OneMember

from aspen.dns.answer.lookup import View
from aspen.dns.answer.settings import DnsSettings
from aspen.dns.primary.aliases import Aliases
from aspen.dns.secondary.transfer_client import TransferClient
from aspen.dns.server.stream import TcpServer
from aspen.dns.server.udp import InProcessUdp, bind_udp_and_tcp
from aspen.dns.zones.tsig_keys import TsigKeys
from aspen.http.server.errors import json_response
from aspen.http.server.listeners import HttpServer
from aspen.http.zones.routes import ZoneRoutes
from aspen.http.zones.tsig_keys import TsigKeyRoutes
from aspen.state.commands import Command
from aspen.state.packets.table import LmdbRecords
from aspen.state.settings import LmdbSettings


class OneNode(OneMember):
    """HTTP and DNS over a state machine in memory, in a thread of its own."""

    def __enter__(self) -> OneNode:
        self._loop = asyncio.new_event_loop()
        self._thread = threading.Thread(target=self._loop.run_forever, daemon=True)
        self._thread.start()
        self._servers = self.run(self._start())
        return self

    def __exit__(self, *_: object) -> None:
        for server in self._servers:
            self.run(server.close())
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _start(self) -> tuple[Any, ...]:
        server, settings = HttpServer(listen=("127.0.0.1", 0)), LmdbSettings(self.store)
        keys, aliases = TsigKeys(settings), Aliases(settings, self)
        ZoneRoutes(self, self.zones, keys, TransferClient(keys, time.time), None, aliases).add_routes(
            server.admin
        )
        TsigKeyRoutes(self, keys).add_routes(server.admin)
        server.admin.add("/v1/cluster/status", {"GET": self._status})
        await server.start()
        view = View.build(LmdbRecords(self.store), DnsSettings(origins=("aspen.test",)), self.zones)
        sockets, stream = bind_udp_and_tcp("127.0.0.1", 0, 1)
        udp, tcp = InProcessUdp(sockets, view), TcpServer(view)
        await udp.start()
        self.keys, self.url = keys, f"http://127.0.0.1:{server.address[1]}"
        self.dns = f"127.0.0.1:{(await tcp.start_on(stream))[1]}"
        return tcp, udp, server

    def do(self, command: Command) -> Any:
        """Apply a command, from the test's thread."""
        return self.run(self.propose(command))

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        """Run it on the node's event loop, from the test's thread."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result(30)

    async def _status(self, _request: web.BaseRequest, _rest: str) -> web.StreamResponse:
        return json_response({"dns": {"origins": [], "port": int(self.dns.rpartition(":")[2])}})
