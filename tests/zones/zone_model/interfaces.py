"""The five interfaces through which users change zones. Methods with the same name do the same.

Each raises `Rejected` if Aspen refuses the operation. Any other failure fails the test.
"""

import json
from collections.abc import Coroutine
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple

import dns.query
import dns.rcode
import dns.tsig
import dns.update
import msgspec

from aspen.errors import ZoneError
from aspen.node.api.zones import RecordChange
from tests.support.cli.runner import Exit, aspen
from tests.support.node_handle import NodeHandle
from tests.support.state.zone_helpers import KEYRING
from tests.zones.zone_model.formats import absolute, change_json, comments_field, read_rrsets
from tests.zones.zone_model.model import Change, Content, Rejected

TIMEOUT_S = 60


class Target(NamedTuple):
    """A zone, or one of its variants."""

    zone: str
    view: str = ""

    def __str__(self) -> str:
        return f"{self.zone}..{self.view}" if self.view else self.zone


def key_name(view: str) -> str:
    """Return the name of the TSIG key that selects a view."""
    return f"{view or 'public'}.key"


def tsig_key(view: str) -> dns.tsig.Key:
    return dns.tsig.Key(key_name(view), KEYRING.secret)


class Answer(NamedTuple):
    status: int
    body: bytes

    @property
    def json(self) -> Any:
        return json.loads(self.body)


def request(handle: NodeHandle, method: str, path: str, body: Any = None) -> Answer:
    with closing(HTTPConnection(*handle.address, timeout=TIMEOUT_S)) as connection:
        connection.request(method, path, json.dumps(body) if isinstance(body, dict) else body)
        response = connection.getresponse()
        answer = Answer(response.status, response.read())
    if answer.status in (409, 422):
        raise Rejected(*(answer.json.get(field, "") for field in ("error", "rule", "record")))
    assert answer.status < 300, answer.body
    return answer


class Http:
    def __init__(self, handle: NodeHandle, *, dry_run: bool = False) -> None:
        self._handle = handle
        self._prefix = "/v1/dry-run/zones" if dry_run else "/v1/zones"

    def send(self, method: str, path: str, body: Any = None) -> Answer:
        return request(self._handle, method, f"{self._prefix}/{path}", body)

    def change(self, target: Target, changes: list[Change]) -> Any:
        return self.send("POST", f"{target}/records", {"changes": list(map(change_json, changes))}).json

    def load(self, target: Target, text: str) -> Any:
        return self.send("POST", f"{target}/import", text.encode()).json

    create = load

    def delete(self, target: Target) -> Any:
        return self.send("DELETE", f"{target}?publish=true").json

    def undo(self, target: Target, number: int, since: bool) -> Any:
        return self.send("POST", f"{target}/undo?publish=true", {"number": number, "since": since}).json

    def restrict(self, target: Target, views: tuple[str, ...], query_acl: tuple[str, ...]) -> None:
        self.send("PATCH", f"{target}?publish=true", {"settings": {"views": views, "query_acl": query_acl}})

    def sign(self, target: Target, nsec3param: str) -> None:
        policy = {"nsec3param": nsec3param} if nsec3param else {"denial": "nsec"}
        self.send("POST", f"{target}/dnssec", {"policy": policy})

    def unsign(self, target: Target) -> None:
        self.send("DELETE", f"{target}/dnssec?force=true")

    def rrsets(self, target: Target) -> list[dict[str, Any]]:
        return self.send("GET", f"{target}/records?inactive=true").json["records"]

    def export(self, target: Target) -> str:
        return self.send("GET", f"{target}/export").body.decode()

    def variants(self, target: Target) -> list[str]:
        return self.send("GET", target.zone).json.get("variants", [])

    def latest_change(self, target: Target) -> int:
        changes = self.send("GET", f"{target}/history?limit=1").json["changes"]
        return changes[0]["number"] if changes else 0


class Embedded:
    def __init__(self, handle: NodeHandle) -> None:
        self._handle = handle
        self._zones = handle.zones

    def _run(self, call: Coroutine[Any, Any, Any]) -> Any:
        try:
            return self._handle.run(call)
        except ZoneError as error:
            raise Rejected(error.code, error.rule, error.record) from None

    def change(self, target: Target, changes: list[Change]) -> None:
        typed = [msgspec.convert(change_json(change), RecordChange) for change in changes]
        self._run(self._zones.change(str(target), typed))

    def load(self, target: Target, text: str) -> None:
        self._run(self._zones.import_zone(str(target), text.encode()))

    create = load

    def delete(self, target: Target) -> None:
        self._run(self._zones.delete(str(target), publish=True))

    def restrict(self, target: Target, views: tuple[str, ...], query_acl: tuple[str, ...]) -> None:
        self._run(self._zones.configure(str(target), views=views, query_acl=query_acl, publish=True))

    def rrsets(self, target: Target) -> list[dict[str, Any]]:
        return json.loads(msgspec.json.encode(self._run(self._zones.records(str(target), inactive=True))))

    def export(self, target: Target) -> str:
        return self._run(self._zones.export_zone(str(target)))


class CommandLine:
    def __init__(self, handle: NodeHandle, folder: Path) -> None:
        self._url = handle.url
        self._file = folder / "import.zone"

    def run(self, *arguments: object) -> str:
        result = aspen(*arguments, "--addr", self._url, code=None)
        assert isinstance(result.exception, SystemExit | None), result.exception
        if result.exit_code in (Exit.FAILED, Exit.COMPARE_FAILED):
            raise Rejected(result.stderr)
        may_match_nothing = arguments[:2] in (("record", "delete"), ("record", "reset"))
        assert result.exit_code in (0, Exit.NOT_FOUND if may_match_nothing else 0), result.stderr
        return result.stdout

    def change(self, target: Target, changes: list[Change]) -> None:
        (change,) = changes
        arguments = ["--zone", target, change.name, *filter(None, [change.type]), *change.data]
        if change.op == "comment":
            arguments.append(change.comment or "--clear")
        elif change.comment:
            arguments += ["--comment", change.comment]
        if change.ttl:
            arguments += ["--ttl", change.ttl]
        self.run("record", *(["set", "--add"] if change.op == "add" else [change.op]), *arguments)

    def load(self, target: Target, text: str) -> None:
        self._file.write_text(text)
        self.run("zone", "import", target, self._file, "--replace")

    create = load

    def delete(self, target: Target) -> None:
        self.run("zone", "delete", target, "--publish")

    def undo(self, target: Target, number: int, since: bool) -> None:
        self.run("zone", "undo", target, "--publish", "--number", number, *(["--since"] if since else []))

    def restrict(self, target: Target, views: tuple[str, ...], query_acl: tuple[str, ...]) -> None:
        options = [f"--view={view}" for view in views or [""]]
        options += [f"--query-acl={network}" for network in query_acl or [""]]
        self.run("zone", "configure", target, "--publish", *options)

    def sign(self, target: Target, nsec3param: str) -> None:
        self.run("zone", "secure", target, f"--nsec3param={nsec3param}" if nsec3param else "--denial=nsec")

    def unsign(self, target: Target) -> None:
        self.run("zone", "unsecure", target, "--force")


class PowerDns:
    def __init__(self, handle: NodeHandle) -> None:
        self._handle = handle

    def _send(self, method: str, path: str, body: Any = None) -> Answer:
        return request(self._handle, method, f"/api/v1/servers/localhost{path}", body)

    def change(self, target: Target, changes: list[Change]) -> None:
        rrsets = []
        for change in changes:
            fields = {"name": absolute(change.name, target.zone), "type": change.type}
            fields["changetype"] = "DELETE" if change.op == "delete" else "REPLACE"
            if change.op == "set":
                fields |= {"ttl": change.ttl, "records": [{"content": data} for data in change.data]}
            rrsets.append(fields | comments_field(change))
        self._send("PATCH", f"/zones/{target}", {"rrsets": rrsets})

    def create(self, target: Target, text: str) -> None:
        self._send("POST", "/zones", {"name": f"{target}.", "kind": "Native", "zone": text})

    def load(self, target: Target, text: str) -> None:
        self._send("PUT", f"/zones/{target}", {"zone": text})

    def delete(self, target: Target) -> None:
        self._send("DELETE", f"/zones/{target}?publish=true")

    def sign(self, target: Target, nsec3param: str) -> None:
        self._send("PUT", f"/zones/{target}", {"dnssec": True, "nsec3param": nsec3param})

    def content(self, target: Target) -> Content:
        server_suffix = f"..{target.view}" if target.view else ""
        rrsets = self._send("GET", f"{server_suffix}/zones/{target.zone}").json["rrsets"]
        for each in rrsets:
            each["data"] = [record["content"] for record in each["records"]]
        return read_rrsets(rrsets, target.zone)


class DynamicUpdates:
    def __init__(self, handle: NodeHandle) -> None:
        self.view = ""
        """The view whose key signs the updates."""
        self._host, self._port = handle.dns_address

    def change(self, target: Target, changes: list[Change]) -> None:
        message = dns.update.UpdateMessage(target.zone, keyring=tsig_key(self.view))
        for change in changes:
            if change.op == "delete":
                message.delete(change.name, *filter(None, [change.type]), *change.data)
            else:
                write = message.add if change.op == "add" else message.replace
                write(change.name, change.ttl, change.type, *change.data)
        response = dns.query.tcp(message, self._host, TIMEOUT_S, self._port)
        if response.rcode() == dns.rcode.REFUSED:
            raise Rejected(response)
        assert response.rcode() == dns.rcode.NOERROR, response
