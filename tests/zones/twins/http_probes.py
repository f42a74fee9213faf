"""What an outsider can learn over HTTP. The routes come from the node's router, so new ones are included."""

import base64
import json
import re
from collections.abc import Iterator, Sequence
from contextlib import aclosing
from itertools import product
from typing import Any

import aiohttp
import dns.message
import msgspec

from aspen.client import NodeClient
from aspen.operations import Operation, Permission, queries
from tests.zones.twins.dns_probes import Observations, http_session
from tests.zones.twins.operations import ACL_ZONE, PLAIN, SECONDARY_ZONE, SIGNED
from tests.zones.twins.twin import INSIDER, OUTSIDER, Twin

_ZONES = (SIGNED, PLAIN, f"{SIGNED}..internal", f"secret.{SIGNED}", SECONDARY_ZONE, ACL_ZONE)
_PATH_VALUES = {
    "zone": _ZONES,
    "view": ("internal",),
    "name": ("self", "secret-hook"),
    "service": ("secret-service",),
}
_QUERY_VALUES = {
    "q": ("secret", "*secret*", "10.20.0.1"),
    "for": (f"dc1.secret.{SIGNED}", "dc1.secret.lan", f"www.{SIGNED}..internal"),
    "name": (f"dc1.secret.{SIGNED}.",),
    "hostname": (f"home.secret.{SIGNED}", "home.secret.lan", f"www.{SIGNED}..internal"),
    "zone": _ZONES,
    "view": ("internal", "lab"),
    "source": (f"{SIGNED}..internal",),
    "fail": ("true",),
    "as": (INSIDER,),
    "network": ("10.20.0.0/16", "198.51.100.0/24"),
}
"""Each value is sent by itself, to every route that has the parameter."""
_RECORDS = (
    ("www", "AAAA", "2001:db8::1"),
    ("probe.secret", "A", "10.20.0.1"),
    ("probe-mail", "MX", "1 missing.secret.lan."),
    ("probe-alias", "ALIAS", "dc1.secret.lan."),
)
_BODIES: dict[str, Sequence[Any]] = {
    "records": [
        {"changes": [{"op": "set", "name": name, "type": rrtype, "data": [data]}], "ptr": rrtype == "A"}
        for name, rrtype, data in _RECORDS
    ],
    "paste": ["pasted.secret A 192.0.2.9"],
    "replace-address": [{"old": "10.20.0.1", "new": "10.20.0.2"}, {"old": "192.0.2.1", "new": "192.0.2.2"}],
    "parse": [
        {"zone": zone, "records": [{"name": "x", "type": "CNAME", "data": ["dc1.secret"]}]} for zone in _ZONES
    ],
}
"""The bodies for POST, by the last segment of the path."""

_VARYING_FIELD = re.compile(r"(.*_)?(serial|revision|tag)|\w+_m?s|number|dnskey|c?ds|keytag")
_VARYING_BY_TYPE: dict[Any, dict[str, None]] = {"Cryptokey": {"id": None}, "StatisticItem": {"value": None}}
"""The key tag and the uptime in the PowerDNS API."""
_VARYING_TEXT = re.compile(r"(hostmaster\S* |CSK )\d+|[\d-]+ [\d:]+ UTC")
_WITHHELD_REASON = re.compile(r"the check `\w+` is \w+: an administrator can see why with `aspen health`")


def _normalized(value: Any) -> Any:
    """Remove serials, keys, times and counters."""
    if isinstance(value, dict):
        fields = value | _VARYING_BY_TYPE.get(value.get("type"), {})
        return {key: _normalized(each) for key, each in fields.items() if not _VARYING_FIELD.fullmatch(key)}
    if isinstance(value, list):
        return [_normalized(each) for each in value]
    return _VARYING_TEXT.sub(r"\1", value) if isinstance(value, str) else value


def _without_statuses(health: dict[str, Any]) -> dict[str, Any]:
    """Monitoring needs the status of every check, but a reason must not say more than that."""
    reasons = [
        *health["reasons"],
        *health.pop("reason", "").split("; "),
        *(check["reason"] for check in health.get("checks", ())),
        *(zone for check in health.get("checks", ()) for zone in check.get("zones", ())),
    ]
    details = [reason for reason in reasons if reason and not _WITHHELD_REASON.fullmatch(reason)]
    return health | {"status": None, "checks": None, "reasons": details}


def _requests(operation: Operation) -> Iterator[tuple[str, str | None]]:
    """Yield the targets and bodies to try."""
    names = [parameter.name for parameter in operation.in_path]
    queries = [
        f"?{each.name}={value}" for each in operation.parameters for value in _QUERY_VALUES.get(each.name, ())
    ]
    bodies: list[str | None] = [None]
    if operation.method == "POST":
        listed = _BODIES.get(operation.path.rpartition("/")[2], ())
        bodies += [body if isinstance(body, str) else json.dumps(body) for body in listed]
    for values in product(*(_PATH_VALUES.get(name, ("1",)) for name in names)):
        path = operation.path.format(**dict(zip(names, values, strict=True)))
        yield from product([path, *(path + query for query in queries)], bodies)


async def _call(
    session: aiohttp.ClientSession, operation: Operation, headers: dict[str, str], **params: str
) -> Observations:
    for target, body in _requests(operation):
        async with session.request(
            operation.method, target, params=params, data=body, headers=headers
        ) as response:
            content = await response.text()
        assert response.status != 500, target
        if content and response.content_type.endswith("json"):
            content = json.loads(content)
            if operation.tag == "health" and "reasons" in content:
                content = _without_statuses(content)
        yield f"{operation.method} {target} {body or ''}", (response.status, _normalized(content))


async def public_routes(twin: Twin, _names: Sequence[str]) -> Observations:
    for listener in ("http", "https", "admin"):
        async with http_session(twin, listener, OUTSIDER) as session:
            for operation in twin.node.http.router.handlers:
                if operation.right in (Permission.PUBLIC, Permission.PAGE, Permission.CLUSTER):
                    async for request, response in _call(session, operation, {}):
                        yield f"{listener} {request}", response


def token_reads(twin: Twin, _names: Sequence[str]) -> Observations:
    return _call_with_token(twin, [each for each in twin.node.http.router.handlers if each.method == "GET"])


def token_writes(twin: Twin, _names: Sequence[str]) -> Observations:
    """These calls change both twins alike. Dry runs come first, while the changes are still new."""
    operations = [each for each in twin.node.http.router.handlers if each.method != "GET"]
    return _call_with_token(twin, sorted(operations, key=lambda each: "/dry-run/" not in each.path))


async def query_statistics(twin: Twin, names: Sequence[str]) -> Observations:
    """Watch the queries of an outsider, mixed with an insider's if there are views. Then read the lists."""
    has_views = (await twin.admin("GET", "/v1/views"))["views"]
    last_name = f"last.{PLAIN}."
    seen: list[Any] = []
    async with (
        NodeClient("{}:{}".format(*twin.handle.admin_address), token=twin.queries_token) as client,
        aclosing(client.queries_watch()) as events,
    ):
        await anext(events)
        for name, source in product(names, (INSIDER, OUTSIDER) if has_views else (OUTSIDER,)):
            await twin.exchange(dns.message.make_query(name, "A"), source)
        await twin.exchange(dns.message.make_query(last_name, "A"), OUTSIDER)
        while not seen or seen[-1]["name"] != last_name:
            event = await anext(events)
            assert not event.skipped
            seen += msgspec.to_builtins(event.queries)
    yield "watch", _normalized(seen)
    async with http_session(twin, "admin", OUTSIDER) as session:
        headers = {"Aspen-Token": twin.queries_token}
        # On a slow machine, the first queries would leave the default window, at other times in each twin.
        async for request, (status, top) in _call(session, queries.TOP, headers, window="1h"):
            top["series"] = sum(sum(step["rcodes"].values()) for step in top.get("series", ()))
            yield request, (status, top)


async def monitored_problems(twin: Twin, _names: Sequence[str]) -> Observations:
    """A reader of `cluster` learns the code of every problem, but no private zone's name."""
    async with http_session(twin, "admin", OUTSIDER) as session:
        for path in ("/v1/problems", "/v1/problems?fail=true", "/metrics"):
            async with session.get(path, headers={"Aspen-Token": twin.monitor_token}) as response:
                text = await response.text()
            assert "problem" in text
            yield path, sorted(set(re.findall(r"secret[\w-]*\.\w[\w.-]*|[\w.-]+\.\.internal", text)))


async def _call_with_token(twin: Twin, operations: Sequence[Operation]) -> Observations:
    password = base64.b64encode(f"router:{twin.token}".encode()).decode()
    headers = {"Aspen-Token": twin.token, "Authorization": f"Basic {password}"}
    async with http_session(twin, "admin", OUTSIDER) as session:
        for operation in operations:
            async for observation in _call(session, operation, headers):
                yield observation
