"""A cluster of a release that uses every feature of its level, and checks that nothing gets lost."""

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from http.client import HTTPException
from itertools import count
from pathlib import Path
from typing import Any

import dns.dnssec
import dns.message
import dns.query
import dns.rcode
import dns.rdatatype
import dns.rrset

from aspen.state.level import CLUSTER_SETTING
from tests.support.e2e.clients import HOST, Answer, Published, texts
from tests.support.e2e.cluster import Cluster, NodeProcess, started, wait_settled
from tests.support.e2e.load import in_background, publish, repeated
from tests.support.releases import FIRST_RELEASE, Release
from tests.support.waiting import wait_until

ADMIN_TOKEN = "admin-token-of-this-test"
EDITED = "edited.example"
"""Changes only in `check_changes`, so its history is known."""
BUSY = "busy.example"
"""Takes the background writes."""
SECONDARY = "secondary.example"
DELETED = "deleted.example"
HASHED = "nsec3.example"
PRIVATE = "private.example"
FORWARDED = "forwarded.example"
PARENT = "parent.example"
CHILD = f"child.{PARENT}"
CONFIGURED = "configured.example"
"""Changes only in one request, which has an idempotency key and a condition."""
SUPPLIED_SECRET = "Zk3v9QxT1mB7cW5nR8yLd2Hs6JpA4uGe0oVi"
SERVICE = "file_server"
VIEW = "inside"
VIEW_CLIENT = "127.0.0.77"


def bearer(token: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {token}"}


def make_admin(node: NodeProcess) -> None:
    """Give the node an admin token, and send it with every request that has no other credentials."""
    request = node.request

    def as_admin(method, path, body=None, headers=None, timeout_s=10.0):
        return request(method, path, body, bearer(ADMIN_TOKEN) | (headers or {}), timeout_s)

    node.settings["ASPEN_ADMIN_TOKEN"] = ADMIN_TOKEN
    node.request = as_admin


def call(node: NodeProcess, method: str, path: str, body: Any = None, token: str | None = None) -> Any:
    """Return the JSON of a request that must succeed."""
    answer = node.request(method, f"/v1/{path}", body, bearer(token) if token else None, timeout_s=60)
    assert answer.status in (200, 201), (node, path, answer)
    return answer.json


def text_change(name: str, text: str) -> dict[str, Any]:
    return {"changes": [{"op": "set", "name": name, "type": "TXT", "data": [text], "ttl": 60}]}


def set_text(node: NodeProcess, zone: str, text: str, token: str | None = None) -> None:
    call(node, "POST", f"zones/{zone}/records", text_change("www", text), token)


def signed_reply(node: NodeProcess, name: str, zone: str, rrtype: str) -> dns.message.Message:
    """Query a name in a zone or variant, as a client that may see it."""
    apex, _, view = zone.partition("..")
    query = dns.message.make_query(apex if name == "@" else f"{name}.{apex}", rrtype, want_dnssec=True)
    source = VIEW_CLIENT if view or zone == PRIVATE else HOST
    return dns.query.udp(query, HOST, 30, node.dns_port, source=source)


def with_current_names(entries: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Rename the field `way`, which releases up to 0.5.0 send in place of `source` or beside it."""
    return [
        {"source": entry.get("way")} | {name: value for name, value in entry.items() if name != "way"}
        for entry in entries
    ]


def history(node: NodeProcess) -> list[dict[str, Any]]:
    return with_current_names(call(node, "GET", f"zones/{EDITED}/history")["changes"])


def audit_log(node: NodeProcess) -> list[dict[str, Any]]:
    return call(node, "GET", f"audit?zone={EDITED}&limit=100")["entries"]


def delegation_entries(node: NodeProcess) -> list[dict[str, Any]]:
    changes = call(node, "GET", f"zones/{PARENT}/history?delegations=true")["changes"]
    return [change for change in with_current_names(changes) if change["source"] == "delegation"]


def fingerprint(node: NodeProcess) -> str:
    return call(node, "GET", f"fingerprint?kind=zone&name={CONFIGURED}")["fingerprint"]


def shared_settings(node: NodeProcess) -> dict[str, Any]:
    settings = call(node, "GET", "config")["settings"]
    return {each["name"]: each["value"] for each in settings if each["is_shared"]}


def level_of(node: NodeProcess) -> int:
    return int(node.tables()["settings"].get(CLUSTER_SETTING.encode(), FIRST_RELEASE.level))


class OldCluster(Cluster):
    """Members that start as `release`, and a primary server outside the cluster that runs this version."""

    def __init__(self, base: Path, size: int, release: Release) -> None:
        super().__init__(base, size)
        self.release = release
        self.has_tokens = release.level >= 2
        self.has_dnssec = release.level >= 3
        self.has_history = release.level >= 5
        self.has_views = self.has_audit_log = release.level >= 7
        self.has_nsec3 = self.has_private_zones = self.has_forward_rules = release.level >= 8
        self.has_delegation_entries = release.level >= 9
        self.has_supplied_secrets = self.has_idempotent_requests = release.level >= 9
        self.has_shared_settings = self.has_notifications = self.has_revoked_secrets = release.level >= 10
        self.has_shared_entries = self.has_relay_tokens = self.has_consul_names = release.level >= 11
        for node in self:
            node.tree = release.tree()
            make_admin(node)
        self.primary = NodeProcess(1, base / "primary", cookie="another-cluster-of-these-tests", workers=0)
        self.primary.init = True

        self.edits: list[str] = []
        """The texts that `check_changes` has given to `EDITED`."""
        self._texts: dict[str, str] = {}
        """The text that `www` must have in each zone."""
        self._dnskeys: dict[str, dns.rrset.RRset] = {}
        self._token = self._revoked_token = None

        # The background writes that were acknowledged.
        self._packets: list[Published] = []
        self._keys: list[str] = []
        self._records: list[str] = []
        self._increments = 0
        self._uncertain_increments = 0
        self._numbers = count()

        self._restarting: NodeProcess | None = None
        self._restarting_lock = threading.Lock()

    @contextmanager
    def filled(self) -> Iterator[None]:
        """Run the cluster for the duration of the block, with data that the release has written."""
        with self.primary, started(self):
            wait_settled(self.primary)
            self.wait_level(self.release.level)
            self._fill(self.leader())
            yield

    def _fill(self, node: NodeProcess) -> None:
        for zone in (EDITED, BUSY, DELETED):
            self._create_zone(node, zone)
        call(node, "DELETE", f"zones/{DELETED}")
        del self._texts[DELETED]
        if self.has_dnssec:
            notify = [f"{HOST}:{each.dns_port}" for each in self]
            self._create_zone(self.primary, SECONDARY, transfer_acl=[HOST], notify=notify)
            primaries = [f"{HOST}:{self.primary.dns_port}"]
            call(node, "POST", f"zones/{SECONDARY}/primaries", {"primaries": primaries})
        if self.has_tokens:
            rules = {"write": [f"zone:{EDITED}"]}
            self._token = call(node, "PUT", "tokens/editor", rules)["token"]
            self._revoked_token = call(node, "PUT", "tokens/revoked", rules)["token"]
            call(node, "DELETE", "tokens/revoked")
        if self.has_views:
            call(node, "PUT", f"views/{VIEW}", {"networks": [f"{VIEW_CLIENT}/32"]})
            self._set_text(node, f"{BUSY}..{VIEW}", "first in the view")
        if self.has_nsec3:
            self._create_zone(node, HASHED, signing={"policy": {"denial": "nsec3"}})
        if self.has_private_zones:
            self._create_zone(node, PRIVATE, views=[VIEW])
        if self.has_forward_rules:
            servers = [f"{HOST}:{self.primary.dns_port}"]
            call(node, "POST", "forwards", {"suffix": FORWARDED, "servers": servers})
        if self.has_delegation_entries:
            self._create_zone(node, PARENT)
            call(node, "POST", "zones", {"name": CHILD, "nameservers": ["ns.example."]})
            self._delegation_entries = wait_until(lambda: delegation_entries(node), f"{CHILD} is delegated")
        if self.has_supplied_secrets:
            call(node, "PUT", "tokens/supplied", {"read": ["queries", "zone:*"], "secret": SUPPLIED_SECRET})
        if self.has_idempotent_requests:
            call(node, "POST", "zones", {"name": CONFIGURED, "nameservers": ["ns.example."]})
            self._fingerprint_before = fingerprint(node)
            self._first_response = self._configure(node).body
            self._fingerprint_after = fingerprint(node)
        if self.has_shared_settings:
            call(node, "PATCH", "config", {"set": {"rrl_slip": 3}})
        if self.has_notifications:
            self._destination = {"name": "hook", "url": f"json://{HOST}:{self.primary.http_port}/hook"}
            call(node, "POST", "notifications", self._destination)
        if self.has_shared_entries:
            self._put_concurrently(node)
        if self.has_relay_tokens:
            call(node, "PUT", "tokens/fleet", {"write": ["relay"]})
        if self.has_consul_names:
            instance = {"addresses": ["192.0.2.7"], "tags": ["v1.2"]}
            call(node, "PUT", f"services/{SERVICE}/host:80?ttl_ms=86400000", instance)  # Nobody renews it.
        self._history = history(node) if self.has_history else []
        self._audit_log = audit_log(node) if self.has_audit_log else []
        self._wait_all_served()

    def _put_concurrently(self, node: NodeProcess) -> None:
        """Write keys that share log entries."""
        keys = [f"concurrent{number}" for number in range(64)]
        with ThreadPoolExecutor(16) as pool:
            list(pool.map(lambda key: call(node, "PUT", f"kv/{key}", key.encode()), keys))
        self._keys += keys

    def _create_zone(self, node: NodeProcess, zone: str, signing: Any = None, **settings: Any) -> None:
        call(node, "POST", "zones", {"name": zone, "nameservers": ["ns.example."], "settings": settings})
        self._set_text(node, zone, "first")
        if self.has_dnssec:
            call(node, "POST", f"zones/{zone}/dnssec", signing)
            answer = wait_until(lambda: signed_reply(node, "@", zone, "DNSKEY").answer, f"{zone} has keys")
            self._dnskeys[zone] = answer[0]

    def _configure(self, node: NodeProcess) -> Answer:
        path = f"/v1/zones/{CONFIGURED}?if_unchanged={self._fingerprint_before}"
        change = {"settings": {"include_generated": True}}
        answer = node.request("PATCH", path, change, {"Idempotency-Key": "configure"}, timeout_s=60)
        assert answer.status == 200, (node, answer)
        return answer

    def _set_text(self, node: NodeProcess, zone: str, text: str, token: str | None = None) -> None:
        set_text(node, zone, text, token)
        self._texts[zone] = text

    # --- operating the cluster ------------------------------------------------------------------

    def upgrade(self, node: NodeProcess) -> None:
        with self._stopped(node):
            node.tree = None

    def roll_back(self, node: NodeProcess) -> None:
        """Follow "Roll back" in docs/how-to/upgrade.md."""
        with self._stopped(node):
            node.tree = self.release.tree()

    @contextmanager
    def _stopped(self, node: NodeProcess) -> Iterator[None]:
        with self._restarting_lock:
            self._restarting = node
        assert node.stop() == 0
        yield
        node.start()
        self.wait_ready()
        self._restarting = None
        self.wait_written()

    def make_leader(self, node: NodeProcess) -> None:
        def leads() -> bool:
            leader = self.leader()
            if leader is not node:
                leader.request("POST", "/v1/cluster/transfer-leader", {"node_id": node.node_id})
            return leader is node

        wait_until(leads, f"{node} leads", 60)
        self.wait_written()

    def wait_level(self, level: int) -> None:
        self.wait_each(lambda node: level_of(node) == level, f"is at feature level {level}", 60)

    # --- background clients ---------------------------------------------------------------------

    @contextmanager
    def under_load(self) -> Iterator[None]:
        """Write through every member and validate every member's answers in the background."""
        writers = [partial(self._write, node) for node in self]
        with in_background(self._increment, *writers, pause_s=0.2), repeated(self._query_members, 0.2):
            self.wait_written()
            yield

    def _write(self, node: NodeProcess) -> None:
        name = f"n{next(self._numbers)}"
        publish(node, self._packets)
        if node.request("PUT", f"/v1/kv/{name}", name.encode()).status in (200, 201):
            self._keys.append(name)
        if node.request("POST", f"/v1/zones/{BUSY}/records", text_change(name, name)).status == 200:
            self._records.append(name)

    def _increment(self) -> None:
        """Add to a counter, which also reveals a write that is applied twice."""
        node = self.nodes[self._increments % len(self.nodes)]
        try:
            answer = node.request("POST", "/v1/kv/counter", b'{"delta": 1}')
        except ConnectionRefusedError:
            return
        except OSError, HTTPException:  # the node stopped before it responded
            self._uncertain_increments += 1
            return
        self._increments += answer.status == 200
        self._uncertain_increments += answer.status == 503 and answer.json["error"] == "outcome_unknown"

    def _query_members(self, _round: int) -> None:
        for node in self:
            with self._restarting_lock:
                if node is not self._restarting:
                    for zone in self._texts:
                        assert self._resolve(node, "www", zone), f"{node} has no answer in {zone}"

    def _progress(self) -> tuple[int, ...]:
        return len(self._packets), len(self._keys), len(self._records), self._increments

    def wait_written(self) -> None:
        """Wait until more background writes of every kind have been acknowledged."""
        before = self._progress()
        wait_until(
            lambda: all(now >= then + 2 for now, then in zip(self._progress(), before, strict=True)),
            "writes make progress",
            60,
        )

    # --- checks ---------------------------------------------------------------------------------

    def _resolve(self, node: NodeProcess, name: str, zone: str) -> list[str]:
        """Return the texts of a name, validated with the keys that its zone had before the upgrade."""
        response = signed_reply(node, name, zone, "TXT")
        if response.answer and (keys := self._dnskeys.get(zone.partition("..")[0])):
            rrset, signatures = response.answer
            dns.dnssec.validate(rrset, signatures, {keys.name: keys})
        return [text.strip('"') for text in texts(response)]

    def wait_served(self, zone: str, text: str) -> None:
        self.wait_each(lambda node: self._resolve(node, "www", zone) == [text], f"has {text} in {zone}")

    def _wait_all_served(self) -> None:
        for zone, text in self._texts.items():
            self.wait_served(zone, text)

    def check_changes(self) -> None:
        """Check that changes through each member and on the primary reach all, and that the hashes agree."""
        self.wait_caught_up()
        for node in self:
            text = f"change-{len(self.edits)}"
            self._set_text(node, EDITED, text, self._token)
            self.edits.append(text)
            if self.has_views:
                self._set_text(node, f"{BUSY}..{VIEW}", f"{text} in the view")
            self._wait_all_served()
        if self.has_dnssec:
            self._set_text(self.primary, SECONDARY, text)
        self._wait_all_served()
        self._check_tokens()
        report = call(self.leader(), "POST", "cluster/check", {})
        hashes = [member["hash"] for member in report["members"]]
        assert report.get("consistent", report.get("alike")), report  # as older releases name it
        assert all(hashes), report
        assert hashes == hashes[:1] * len(self.nodes), report

    def _check_tokens(self) -> None:
        if not self.has_tokens:
            return
        for node in self:
            for token, zone, status in ((self._token, BUSY, 403), (self._revoked_token, EDITED, 401)):
                assert node.request("DELETE", f"/v1/zones/{zone}", None, bearer(token)).status == status

    def check_nothing_lost(self) -> None:
        """Check that every member has everything that was acknowledged. The load must have ended."""
        self.wait_same_state()
        self._wait_all_served()
        self._check_tokens()
        for node in self:
            assert all(map(node.stored, self._packets))
            assert node.resolves(self._packets[0])
            for key in self._keys:
                assert node.read(key, "stale") == (200, key.encode())
            for name in self._records:
                assert self._resolve(node, name, BUSY) == [name]
            assert 0 <= int(node.read("counter")[1]) - self._increments <= self._uncertain_increments
            if self.has_history:
                self._check_entries(history(node), self._history)
            if self.has_audit_log:
                self._check_entries(audit_log(node), self._audit_log)
            if self.has_nsec3:
                denial = signed_reply(node, "absent", HASHED, "TXT").authority
                assert dns.rdatatype.NSEC3 in {rrset.rdtype for rrset in denial}
            if self.has_private_zones:
                assert node.dig(f"www.{PRIVATE}", "TXT").rcode() == dns.rcode.REFUSED
            if self.has_forward_rules:
                rules = call(node, "GET", "forwards")["rules"]
                assert [rule["suffix"] for rule in rules] == [f"{FORWARDED}."]
            if self.has_delegation_entries:
                for now, then in zip(delegation_entries(node), self._delegation_entries, strict=True):
                    assert now.items() >= then.items(), (now, then)
            if self.has_supplied_secrets:
                call(node, "GET", "queries/top", token=f"supplied.{SUPPLIED_SECRET}")
            if self.has_idempotent_requests:
                assert call(node, "GET", f"zones/{CONFIGURED}")["settings"]["include_generated"]
                assert fingerprint(node) == self._fingerprint_after != self._fingerprint_before
                # The condition no longer holds, so only the stored response can be a success.
                assert self._configure(node).body == self._first_response
            if self.has_shared_settings:
                assert shared_settings(node) == {"dns_server.rrl_slip": 3}
            if self.has_notifications:
                assert len(call(node, "GET", "notifications")["destinations"]) == 1
                # Adding it again succeeds only if the node can decrypt the stored URL.
                call(node, "POST", "notifications", self._destination)
            if self.has_revoked_secrets:
                secret = self._revoked_token.removeprefix("revoked.")
                candidate = {"kind": "token", "name": "revoked", "secret": secret}
                assert call(node, "POST", "revoked-secrets/verify", candidate)["revoked"]
            if self.has_relay_tokens:
                rights = {each["name"]: each["write"] for each in call(node, "GET", "tokens")["tokens"]}
                assert rights["fleet"] == ["relay"]
            if self.has_consul_names:
                (instance,) = call(node, "GET", f"services/{SERVICE}")["instances"]
                assert (instance["id"], instance["tags"]) == ("host:80", ["v1.2"])

    def _check_entries(self, entries: list[dict[str, Any]], before: list[dict[str, Any]]) -> None:
        """Check for an entry per edit, followed by the release's entries, which may have gained fields."""
        new, old = entries[: len(self.edits)], entries[len(self.edits) :]
        assert [entry["by"] for entry in new] == ["token editor"] * len(self.edits)
        assert before
        for now, then in zip(old, before, strict=True):
            assert now.items() >= then.items(), (now, then)
