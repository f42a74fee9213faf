"""A fake of a node's HTTP API, built on aiohttp and backed by dictionaries.

Tests can set `problem` to simulate any error that a node can report.
"""

import asyncio
import base64
import json
import threading
from typing import Any, Self
from urllib.parse import quote, unquote_to_bytes

from aiohttp import web
from aiohttp.test_utils import TestServer


def _problem(status: int, error: str, reason: str, **more: object) -> web.Response:
    return web.json_response({"error": error, "reason": reason, **more}, status=status)


class FakeNode:
    def __enter__(self) -> Self:
        self.reset()
        app = web.Application(middlewares=[self._common])
        app.router.add_get("/v1/kv", self._scan)
        app.router.add_route("*", "/v1/kv/{key:.*}", self._key)
        app.router.add_route("*", "/pkarr/{key}", self._packet)
        app.router.add_get("/v1/cluster/status", self._status)
        app.router.add_post("/v1/cluster/{action}", self._change)
        app.router.add_get("/v1/zones", self._list_zones)
        app.router.add_get("/v1/zones/{zone}/records", self._list_records)
        self._server = TestServer(app)
        self._loop = asyncio.new_event_loop()
        self._loop.run_until_complete(self._server.start_server())
        self.url = f"http://127.0.0.1:{self._server.port}"
        self._thread = threading.Thread(target=self._loop.run_forever)
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.run_until_complete(self._server.close())
        self._loop.close()

    def reset(self) -> None:
        self.kv: dict[bytes, bytes] = {}
        self.packets: dict[str, bytes] = {}
        self.zones: list[str] = []
        self.revision = 0
        self.latest_us = 0
        """If nonzero, packets with a later timestamp are rejected."""
        self.drops_older = False
        """If True, outdated packets are dropped without an error, as iroh's pkarr relay does."""
        self.token: str | None = None
        self.problem: tuple[int, dict[str, str] | str] | None = None
        self.headers: dict[str, str] = {}
        """The response headers used when the body of `problem` is plain text."""
        self.requests: list[web.Request] = []
        self.page_size = 1_000
        self.changes: list[tuple[str, Any]] = []
        self.refusals: list[str] = []
        """Reasons with which the next membership changes are rejected. Each rejection makes node 2 the
        leader.
        """
        self.leader_id = 1
        self.silent: set[int] = set()
        """The IDs of members reported as unreachable."""
        self.disk_faults: dict[int, str] = {}
        self.diverged: set[int] = set()
        self.check: dict[str, Any] = {}
        self.documents: dict[str, Any] = {}
        """Fixed JSON responses, by path."""

    @web.middleware
    async def _common(self, request: web.Request, handler: Any) -> web.StreamResponse:
        if request.path == "/healthz":  # A command probes it first, and must then meet the injected failure.
            return web.Response()
        self.requests.append(request)
        if self.token is not None and request.headers.get("Authorization") != f"Bearer {self.token}":
            return _problem(401, "unauthorized", "a bearer token is required")
        if request.path in self.documents:
            return web.json_response(self.documents[request.path])
        if self.problem is not None and request.path != "/v1/cluster/status":
            status, body = self.problem
            if status == 0:
                request.transport.close()
                return web.Response()
            if isinstance(body, dict):
                return web.json_response(body, status=status)
            return web.Response(text=body, status=status, headers=self.headers)
        return await handler(request)

    async def _key(self, request: web.Request) -> web.StreamResponse:
        key = unquote_to_bytes(request.raw_path.split("?")[0].removeprefix("/v1/kv/"))
        if request.method == "PUT":
            self.revision += 1
            self.kv[key] = await request.read()
            return web.json_response({"revision": self.revision, "changed": 1})
        if request.method == "DELETE":
            changed = int(self.kv.pop(key, None) is not None)
            return web.json_response({"revision": self.revision, "changed": changed})
        if key not in self.kv:
            return _problem(404, "not_found", "no such key")
        return web.json_response(self._entry(key))

    def _entry(self, key: bytes) -> dict[str, Any]:
        texts = {"key": base64.b64encode(key).decode(), "value": base64.b64encode(self.kv[key]).decode()}
        return {**texts, "create_revision": 1, "mod_revision": self.revision, "version": 1}

    async def _scan(self, request: web.Request) -> web.StreamResponse:
        query = dict(pair.split("=") for pair in request.rel_url.raw_query_string.split("&"))
        if "cursor" in query:
            query |= json.loads(base64.b64decode(query["cursor"].replace("%3D", "=")))
        prefix, after = (unquote_to_bytes(query.get(name, "")) for name in ("prefix", "after"))
        limit = min(int(query.get("limit", self.page_size)), self.page_size)
        keys = sorted(key for key in self.kv if key.startswith(prefix) and key > after)
        entries = [self._entry(key) for key in keys[:limit]]
        answer = {"entries": entries, "more": len(keys) > limit, "revision": self.revision, "cursor": None}
        if answer["more"]:
            place = {"prefix": query.get("prefix", ""), "after": quote(keys[limit - 1])}
            answer["cursor"] = base64.b64encode(json.dumps(place).encode()).decode()
        return web.json_response(answer)

    async def _packet(self, request: web.Request) -> web.StreamResponse:
        key = request.match_info["key"]
        if request.method == "PUT":
            payload = await request.read()
            if payload[64:] < (stored := self.packets.get(key, b""))[64:]:
                if self.drops_older:
                    return web.Response(status=204)
                stored_us = int.from_bytes(stored[64:72], "big")
                return _problem(409, "older", "a more recent one", stored_timestamp_us=stored_us)
            if self.latest_us and int.from_bytes(payload[64:72], "big") > self.latest_us:
                return _problem(400, "timestamp", "far ahead")
            self.packets[key] = payload
            return web.Response(status=204)
        if key not in self.packets:
            return _problem(404, "not_found", "no packet")
        return web.Response(body=self.packets[key])

    def _page(self, request: web.Request) -> tuple[list[str], bool]:
        """Return the page of names that follows the `after` parameter, and whether there are more."""
        names = [name for name in self.zones if name > request.query.get("after", "")]
        return names[: self.page_size], len(names) > self.page_size

    async def _list_zones(self, request: web.Request) -> web.Response:
        names, more = self._page(request)
        zones = [{"name": name, "serial": 1, "records": 2, "settings": {"enabled": True}} for name in names]
        return web.json_response({"zones": zones, "more": more})

    async def _list_records(self, request: web.Request) -> web.Response:
        names, more = self._page(request)
        records = [{"name": name, "type": "A", "ttl": 60, "data": ["192.0.2.1"]} for name in names]
        return web.json_response({"records": records, "more": more})

    async def _status(self, _request: web.Request) -> web.StreamResponse:
        members = [{**member, "reachable": member["node_id"] not in self.silent} for member in MEMBERS]
        for member in members:
            if member["node_id"] in self.disk_faults:
                member["disk_fault"] = self.disk_faults[member["node_id"]]
            if member["node_id"] in self.diverged:
                member["diverged"] = True
        return web.json_response({**STATUS, "leader_id": self.leader_id, "members": members})

    async def _change(self, request: web.Request) -> web.StreamResponse:
        action = request.match_info["action"]
        self.changes.append((action, await request.json()))
        if self.refusals:
            self.leader_id = 2
            return _problem(409, "failed", self.refusals.pop(0))
        if action == "snapshot":
            return web.json_response({"node_id": 2, "applied_index": 40, "first_index": 39})
        return web.json_response(self.check if action == "check" else STATUS)


MEMBERS = [
    {"node_id": n, "endpoint_id": "y" * 52, "role": "voter", "addresses": [f"192.0.2.{n}:7300"]}
    | {"name": f"db-{n}", "version": f"0.{n}", "reachable": True, "disk_fault": "", "diverged": False}
    | {"currency": "current"}
    for n in (1, 2, 3)
]
STATUS = {"node_id": 2, "leader_id": 1, "term": 7, "commit_index": 41, "applied_index": 40}
STATUS |= {"role": "follower", "endpoint_id": "y" * 52, "version": "0.2", "members": MEMBERS}
STATUS |= {"quorum_summary": "", "replacement": None, "old_data_dir": "", "feature_level": 11}
STATUS |= {
    "dns": {"origins": ["example.test"], "host": "0.0.0.0", "port": 5353, "addresses": ["0.0.0.0:5353"]}
}
