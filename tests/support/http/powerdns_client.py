"""A small client for the PowerDNS API of a node in the test's process. It manages the zone `NAME`."""

import secrets
from contextlib import contextmanager
from dataclasses import dataclass, replace

import requests

from tests.support.http.powerdns_requests import NAME, NS, SERVER, TOKEN, ZONE, ZONES
from tests.support.real_node import node_in_thread, url_of


@dataclass
class Api:
    url: str
    dns_address: tuple[str, int]
    key: str = TOKEN

    @property
    def dns_text(self) -> str:
        return "{}:{}".format(*self.dns_address)

    def send(self, method, path, body=None, data=None) -> requests.Response:
        headers = (
            {"X-API-Key": self.key} if path.startswith("/api") else {"Authorization": f"Bearer {self.key}"}
        )
        return requests.request(method, self.url + path, json=body, data=data, headers=headers, timeout=60)

    def ok(self, method, path, body=None, data=None) -> requests.Response:
        response = self.send(method, path, body, data)
        assert response.ok, response.text
        return response

    def refused(self, method, path, body=None) -> str:
        """Check that a request gets 422, and return the error."""
        response = self.send(method, path, body)
        assert response.status_code == 422, (body, response.text)
        return response.json()["error"]

    def token(self, **permissions) -> Api:
        """Return a client with a new limited token."""
        response = self.ok("PUT", f"/v1/tokens/t{secrets.token_hex(4)}", permissions)
        return replace(self, key=response.json()["token"])

    def create(self, **fields) -> dict:
        return self.ok("POST", ZONES, {"name": NAME, "kind": "Native", "nameservers": [NS], **fields}).json()

    def zone(self) -> dict:
        return self.ok("GET", ZONE).json()

    def patch(self, *rrsets, status=204) -> None:
        response = self.send(
            "PATCH", ZONE, {"rrsets": [{"changetype": "REPLACE", **each} for each in rrsets]}
        )
        assert response.status_code == status, (rrsets, response.text)

    def rrset(self, label: str, kind: str) -> dict:
        name = f"{label}.{NAME}".lstrip(".")
        found = self.ok("GET", f"{ZONE}?rrset_name={name}&rrset_type={kind}").json()["rrsets"]
        return found[0] if found else {"records": []}

    def contents(self, label: str, kind: str) -> list[str]:
        return [record["content"] for record in self.rrset(label, kind)["records"]]

    def metadata(self) -> dict[str, list[str]]:
        return {each["kind"]: each["metadata"] for each in self.ok("GET", f"{ZONE}/metadata").json()}

    def set_metadata(self, kind: str, *values: str) -> None:
        assert self.ok("PUT", f"{ZONE}/metadata/{kind}", {"metadata": values}).json()["metadata"] == list(
            values
        )

    def add_key(self, name: str, secret: str = "") -> dict:
        return self.ok(
            "POST", f"{SERVER}/tsigkeys", {"name": name, "algorithm": "hmac-sha256", "key": secret}
        ).json()


@contextmanager
def api_in_thread(folder):
    with node_in_thread(folder, admin_token=TOKEN) as running:
        yield Api(url_of(running.node), running.node.dns.address)
