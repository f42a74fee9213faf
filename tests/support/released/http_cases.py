"""At least one meaningful request for every operation of the HTTP API.

Every request gets new values for `$name`, `$zone`, `$net`, `$key` and so on. A case that changes something
says in `then` how to read the change back. When you add an operation, add a case for it.
"""

from tests.support.released.nodes import ADMIN_TOKEN
from tests.support.released.replay import Case, request

ZONE = "/v1/zones/$zone"
DRY = "/v1/dry-run/zones/$zone"
SERVER = "/api/v1/servers/localhost"
PDNS = f"{SERVER}/zones/$zone."
PDNS_VIEW = f"{SERVER}..$name"

WWW = {"name": "www", "type": "A", "ttl": 60, "data": ["192.0.2.1"]}
NEW_ZONE = {"name": "$zone", "nameservers": ["ns.example."], "records": [WWW]}
CHANGES = {"changes": [{"op": "set", "name": "mail", "type": "MX", "ttl": 60, "data": ["10 mx.example."]}]}
SOA_AND_NS = "@ 60 SOA ns.example. admin.example. 5 3600 600 86400 60\n@ 60 NS ns.example.\n"
ZONE_FILE = f"{SOA_AND_NS}www 60 A 192.0.2.2 ; the web server\n"
SECRET = "c2VjcmV0LW9mLXRoaXJ0eS10d28tYnl0ZXMtLS0tLS0="
INSTANCE = {"addresses": ["192.0.2.1"], "port": 80, "tags": ["blue"]}
CHECK = {"check": "tcp:$port", "addresses": ["127.0.0.1"]}
WITH_TOKEN = {"Authorization": "Bearer $token"}
PRIMARIES = {"primaries": ["$server"], "replace": True}

A_KEY = [request("PUT /v1/kv/$name", "7")]
A_LEASE = [request("POST /v1/leases", {"ttl_ms": 600_000}), request("PUT /v1/kv/$name?lease=$lease", "7")]
AN_INSTANCE = [request("PUT /v1/services/$name/a?ttl_ms=600000", INSTANCE)]
A_CHECK = [request("PUT /v1/checks/$name", CHECK)]
A_PACKET = [request("PUT /pkarr/$key", "$packet")]
A_TOKEN = [request("PUT /v1/tokens/$name", {"read": ["keys:a"]})]
A_TSIG_KEY = [request("PUT /v1/tsig-keys/$name", {"secret": SECRET})]
A_ZONE = [request("POST /v1/zones", NEW_ZONE)]
A_CHANGED_ZONE = [*A_ZONE, request(f"POST {ZONE}/records", CHANGES)]
A_SIGNED_ZONE = [*A_ZONE, request(f"POST {ZONE}/dnssec", {})]
A_SECONDARY = [request(f"POST {ZONE}/primaries", PRIMARIES)]
A_CONSUMER = [request(f"POST {ZONE}/consumer", {"primaries": ["$server"]})]
A_VIEW = [request("PUT /v1/views/$name", {"networks": ["$net.0/24"]})]
FORWARD = {"suffix": "$name.example", "servers": ["$server"]}
A_FORWARD = [request("POST /v1/forwards", FORWARD)]
A_VARIANT = [*A_ZONE, *A_VIEW, request(f"POST {SERVER}/views/$name", {"name": "$zone..$name"})]

KEYS = ["GET /v1/kv?prefix=$name"]
RECORDS = [f"GET {ZONE}/records"]
SETTINGS = [f"GET {ZONE}"]
SERVICE = ["GET /v1/services/$name"]
FORWARDS = ["GET /v1/forwards"]
VIEW = ["GET /v1/views/$name"]


def rrset(name, rrtype, *contents, **more):
    records = [{"content": content, "disabled": False} for content in contents]
    return {"name": f"{name}.$zone.".lstrip("."), "type": rrtype, "ttl": 60, "records": records, **more}


def replacing(*arguments, **more):
    return {"rrsets": [rrset(*arguments, changetype="REPLACE", **more)]}


# These come early, while the lists are short and the same on both nodes.
LISTS = [
    Case("GET /v1/zones", given=A_ZONE),
    Case("GET /v1/search?q=www"),
    Case(f"GET {SERVER}/zones"),
    Case(f"GET {PDNS_VIEW}/zones", given=A_VARIANT),
    Case(f"GET {SERVER}/search-data?q=www*"),
    Case("GET /v1/leases", given=A_LEASE),
    Case("GET /v1/services", given=AN_INSTANCE),
    Case("GET /v1/prometheus/services"),
    Case("GET /v1/tokens", given=A_TOKEN),
    Case("GET /v1/tsig-keys", given=A_TSIG_KEY),
    Case(f"GET {SERVER}/tsigkeys"),
    Case("GET /v1/views", given=A_VARIANT),
    Case(f"GET {SERVER}/views"),
    Case(f"GET {SERVER}/networks"),
    Case("GET /v1/grants", given=[request("PUT /v1/grants/user:$name", {"read": ["keys:a"]})]),
    Case("GET /v1/checks", given=A_CHECK, values=False),
    Case("GET /v1/packets/watch/all?from=1", given=A_PACKET, events=1),
    Case("GET /v1/packets/denied", given=[request("PUT /v1/packets/denied/$key", "spam")]),
    Case("GET /v1/packets?text=$key", given=A_PACKET, values=False),
    Case("GET /v1/idempotency"),
    Case("GET /v1/problems", values=False, varied=False),
    Case("GET /v1/audit?kind=zone", values=False),
    Case("GET /v1/queries/top?window=1h&zone=$zone", given=A_ZONE, values=False),
    Case("GET /v1/queries/watch?name=www.$zone", events=1, values=False),
]
KEY_VALUE = [
    Case("GET /v1/kv/$name", given=A_KEY),
    Case("GET /v1/kv/$name", given=A_KEY, headers={"Accept": "application/octet-stream"}, varied=False),
    Case("GET /v1/kv/$name", status=404),
    Case("GET /v1/kv?prefix=$name&limit=5", given=A_KEY),
    Case("PUT /v1/kv/$name", "8", A_KEY, KEYS),
    Case("PUT /v1/kv/$name?if_value=6", "8", A_KEY, KEYS, status=409),
    Case("POST /v1/kv/$name", {"delta": 2}, A_KEY, KEYS),
    Case("DELETE /v1/kv/$name", None, A_KEY, KEYS),
    Case("POST /v1/kv", {"pairs": [{"key": "$name64", "value": "OA=="}]}, then=KEYS),
    Case(
        "POST /v1/txn",
        {
            "compare": [{"key": "$name64", "is": "=", "value": "Nw=="}],
            "success": [{"op": "put", "key": "$name64", "value": "OA=="}, {"op": "get", "key": "$name64"}],
        },
        A_KEY,
        KEYS,
    ),
    Case("GET /v1/watch?prefix=$name&from=1", given=A_KEY, events=1),
    Case("GET /v1/folders/export?prefix=$name", given=A_KEY),
    Case("GET /v1/folders/preview?prefix=$name", given=A_KEY),
    Case("POST /v1/folders/copy", {"prefix": "$name64", "to": "$copy64"}, A_KEY, ["GET /v1/kv/copy-$name"]),
    Case("POST /v1/folders/delete", {"prefix": "$name64"}, A_KEY, KEYS),
    Case("DELETE /v1/kv?prefix=$name", None, A_KEY, KEYS),
    Case("POST /v1/leases", {"ttl_ms": 600_000}),
    Case("GET /v1/leases/$lease", given=A_LEASE),
    Case("POST /v1/leases/$lease", given=A_LEASE),
    Case("POST /v1/leases/keepalive", {"leases": ["$lease"]}, A_LEASE),
    Case("DELETE /v1/leases/$lease", None, A_LEASE, KEYS),
]
SERVICES = [
    Case("PUT /v1/services/$name/a?ttl_ms=600000", INSTANCE, then=SERVICE),
    Case("GET /v1/services/$name", given=AN_INSTANCE),
    Case("PATCH /v1/services/$name/a", {"drained": True}, AN_INSTANCE, SERVICE),
    Case("DELETE /v1/services/$name/a", None, AN_INSTANCE, SERVICE),
    Case("PUT /v1/checks/$name?dry_run=true", CHECK, values=False, varied=False),
    Case("GET /v1/checks/$name", given=A_CHECK, values=False),
    Case("DELETE /v1/checks/$name", None, A_CHECK, ["GET /v1/checks/$name"], values=False),
]
# Nothing listens at this address, and the response to the test says so.
NOTIFICATIONS = [
    Case("POST /v1/notifications", {"url": "json://127.0.0.1:9/", "name": "hook"}, varied=False),
    Case("GET /v1/notifications"),
    Case("POST /v1/notifications/hook/test", {}, varied=False),
    Case("DELETE /v1/notifications/hook", then=["GET /v1/notifications"], varied=False),
]
CONFIG = [
    Case("GET /v1/config", values=False, varied=False),
    Case("PATCH /v1/config", {"set": {"rrl_slip": 2}, "unset": ["rrl_rate"]}, values=False, varied=False),
]
ACCESS = [
    Case("PUT /v1/tokens/$name", {"read": ["keys:a"], "write": ["zone:$zone"]}, then=["GET /v1/tokens"]),
    Case("GET /v1/tokens/self", given=A_TOKEN, headers=WITH_TOKEN),
    Case("PATCH /v1/tokens/$name", {"read": ["keys:b"]}, A_TOKEN, ["GET /v1/tokens"]),
    Case("POST /v1/tokens/$name/verify", {"secret": SECRET}, A_TOKEN),
    Case("POST /v1/revoked-secrets/verify", {"kind": "token", "name": "unused"}, varied=False),
    Case("GET /v1/fingerprint?kind=view&name=absent"),
    Case("DELETE /v1/tokens/$name", None, A_TOKEN, ["GET /v1/tokens"]),
    Case("GET /v1/kv/b", given=A_TOKEN, headers=WITH_TOKEN, status=403),
    Case("GET /v1/kv/b", headers={"Authorization": ""}, status=401),
    Case("PUT /v1/grants/user:a", {"read": ["keys:$name"]}, then=["GET /v1/grants"]),
    Case("DELETE /v1/grants/user:a", then=["GET /v1/grants"]),
    Case(
        "PUT /v1/tsig-keys/$name", {"algorithm": "hmac-sha512", "secret": SECRET}, then=["GET /v1/tsig-keys"]
    ),
    Case("POST /v1/tsig-keys/$name/verify", {"algorithm": "hmac-sha256", "secret": SECRET}, A_TSIG_KEY),
    Case("DELETE /v1/tsig-keys/$name", None, A_TSIG_KEY, ["GET /v1/tsig-keys"]),
]
ZONES = [
    Case("POST /v1/zones", NEW_ZONE | {"settings": {"default_ttl_s": 90}}, then=RECORDS + SETTINGS),
    Case("POST /v1/zones", NEW_ZONE, A_ZONE, status=409),
    Case("POST /v1/zones", NEW_ZONE | {"name": "8.$net.in-addr.arpa"}, varied=False),
    Case("POST /v1/zones", NEW_ZONE | {"name": "0/25.$net.in-addr.arpa"}, varied=False),
    Case("POST /v1/zones", NEW_ZONE | {"name": "$net.0/24"}, varied=False),
    Case(f"GET {ZONE}", status=404),
    Case(f"GET {ZONE}", given=A_ZONE),
    Case(f"GET {ZONE}/records?name=www&type=A", given=A_ZONE),
    Case(f"GET {ZONE}/export", given=A_ZONE),
    Case(f"GET {ZONE}/source", given=A_ZONE),
    Case("GET /v1/apply-context", varied=False),
    Case("POST /v1/plan", {"requests": [{"method": "DELETE", "target": ZONE, "body": ""}]}, A_ZONE),
    Case(
        f"PATCH {ZONE}/source",
        {"before": [], "after": [{"name": "ftp.$zone.", "type": "A", "ttl": 60, "data": ["192.0.2.3"]}]},
        A_ZONE,
        RECORDS,
    ),
    Case(f"GET {ZONE}/check", given=A_CHANGED_ZONE),
    Case(f"GET {ZONE}/history", given=A_CHANGED_ZONE),
    Case(f"GET {ZONE}/import", given=A_ZONE),
    Case(f"PATCH {ZONE}", {"settings": {"transfer_acl": ["192.0.2.0/24"]}}, A_ZONE, SETTINGS),
    Case(f"POST {ZONE}/records", CHANGES, A_ZONE, RECORDS),
    Case(f"POST {ZONE}/records", {"changes": [{"op": "delete", "name": "www"}]}, A_ZONE, RECORDS),
    Case(f"POST {ZONE}/import", ZONE_FILE, then=[*RECORDS, f"GET {ZONE}/export"]),
    Case(f"POST {ZONE}/paste", "ftp 60 A 192.0.2.3", A_ZONE, RECORDS),
    Case("POST /v1/zones/copy.$zone/copy?source=$zone", None, A_ZONE, ["GET /v1/zones/copy.$zone/records"]),
    Case(f"POST {ZONE}/undo", {}, A_CHANGED_ZONE, RECORDS),
    Case(f"DELETE {ZONE}", None, A_ZONE, SETTINGS),
    Case(
        "POST /v1/replace-address",
        {"old": "192.0.2.1", "new": "$net.1", "zones": ["$zone"]},
        A_ZONE,
        varied=False,
    ),
    Case(
        "POST /v1/reverse-zones",
        {"network": "$net.0/24", "nameservers": ["ns.example."]},
        then=["GET /v1/reverse-zones?network=$net.0/24"],
    ),
    Case("GET /v1/reverse-zones?network=$net.0/24"),
    Case(
        "POST /v1/parse", {"zone": "$zone", "records": [{"name": "a", "type": "MX", "data": "1 b"}]}, A_ZONE
    ),
    Case("POST /v1/dry-run/zones", NEW_ZONE),
    Case(f"PATCH {DRY}", {"settings": {"transfer_acl": ["192.0.2.0/24"]}}, A_ZONE),
    Case(f"DELETE {DRY}", given=A_ZONE),
    Case(f"POST {DRY}/records", CHANGES, A_ZONE),
    Case(f"POST {DRY}/import?replace=true", ZONE_FILE, A_ZONE),
    Case(f"POST {DRY}/paste", "ftp 60 A 192.0.2.3", A_ZONE),
    Case("POST /v1/dry-run/zones/copy.$zone/copy?source=$zone", given=A_ZONE),
    Case(f"POST {DRY}/undo", {}, A_CHANGED_ZONE),
    Case(
        "POST /v1/dry-run/replace-address",
        {"old": "192.0.2.1", "new": "$net.1", "zones": ["$zone"]},
        A_ZONE,
        varied=False,
    ),
    Case("PUT /v1/views/$name", {"networks": ["$net.0/24"]}, then=VIEW),
    Case("PATCH /v1/views/$name", {"networks": ["$net.0/25"]}, A_VIEW, VIEW),
    Case("GET /v1/views/$name", given=A_VARIANT),
    Case("DELETE /v1/views/$name", None, A_VIEW, VIEW),
    Case("GET /v1/query-as?address=$net.1&name=www.$zone&type=A", given=A_VARIANT),
    Case("GET /v1/forwards", given=A_FORWARD),
    Case("POST /v1/forwards", FORWARD, then=FORWARDS),
    Case("DELETE /v1/forwards?suffix=$name.example", None, A_FORWARD, FORWARDS),
]
TRANSFERS = [
    Case(f"POST {DRY}/primaries", PRIMARIES, A_ZONE),
    Case(f"POST {ZONE}/primaries", PRIMARIES, then=RECORDS),
    Case(f"POST {DRY}/retransfer", given=A_SECONDARY),
    Case(f"POST {ZONE}/retransfer", given=A_SECONDARY, varied=False),
    Case(f"DELETE {ZONE}/primaries", None, A_SECONDARY, RECORDS),
    Case(f"POST {ZONE}/consumer", {"primaries": ["$server"]}, values=False, varied=False),
    Case(f"POST {ZONE}/consumer/removals", given=A_CONSUMER, status=422),
    Case(f"DELETE {ZONE}/consumer", given=A_CONSUMER, values=False, varied=False),
]
DNSSEC = [
    Case(f"POST {ZONE}/dnssec", {"policy": {"algorithm": 15}}, A_ZONE, [f"GET {ZONE}/dnssec"], values=False),
    Case(f"GET {ZONE}/dnssec", given=A_SIGNED_ZONE, values=False),
    Case(f"GET {ZONE}/dnssec/keys?private=true", given=A_SIGNED_ZONE, values=False),
    Case(
        f"POST {ZONE}/dnssec/keys",
        {"keys": [{"private_key": SECRET, "algorithm": 15}]},
        A_ZONE,
        [f"GET {ZONE}/dnssec/keys"],
    ),
    Case(f"DELETE {ZONE}/dnssec?force=true", None, A_SIGNED_ZONE, SETTINGS, values=False),
]
NEW_PDNS_ZONE = {"name": "$zone.", "kind": "Native", "nameservers": ["ns.example."]}
A_PDNS_KEY = [*A_ZONE, request(f"POST {PDNS}/cryptokeys", {"keytype": "csk", "active": True})]
ACL = {"kind": "ALLOW-AXFR-FROM", "metadata": ["192.0.2.0/24"]}
POWERDNS = [
    *(Case(f"GET {path}", values=False) for path in ("/api", "/api/v1", "/api/docs", "/api/v1/servers")),
    *(Case(f"GET {SERVER}{path}", values=False) for path in ("", "/config", "/statistics")),
    Case(f"GET {PDNS}", given=A_ZONE, headers={"Authorization": "", "X-API-Key": ADMIN_TOKEN}),
    Case(f"GET {PDNS}", status=404),
    Case(f"GET {PDNS}/export", given=A_ZONE),
    Case(f"POST {SERVER}/zones", NEW_PDNS_ZONE | {"rrsets": [rrset("www", "A", "192.0.2.1")]}, then=RECORDS),
    Case(f"POST {SERVER}/zones", {"name": "$zone.", "kind": "Master", "zone": ZONE_FILE}, then=RECORDS),
    Case(
        f"POST {SERVER}/zones",
        {"name": "$zone.", "kind": "Slave", "masters": ["$server"]},
        then=SETTINGS,
        values=False,
    ),
    Case(f"PUT {PDNS}", {"kind": "Master"}, A_ZONE, RECORDS),
    Case(f"PATCH {PDNS}", replacing("mail", "MX", "10 mx.example.", comments=[]), A_ZONE, RECORDS),
    Case(f"PATCH {PDNS}", {"rrsets": [rrset("www", "A", changetype="DELETE")]}, A_ZONE, RECORDS),
    *(
        Case(f"PATCH {PDNS}", body, A_ZONE, RECORDS, varied=False)
        for body in (
            replacing("twice", "A", "192.0.2.1", "192.0.2.1"),
            replacing("unquoted", "TXT", "some text"),
            replacing("bücher", "A", "192.0.2.1"),
            replacing("\\042", "A", "192.0.2.1"),
            replacing("", "SOA", "NS.example. admin.example. 0 1h 600 86400 60"),
            replacing("", "SOA", "a. b. 8 1 1 1 1", "a. b. 9 1 1 1 1"),
            replacing("www", "A", records=None, ttl=90, comments=[]),
            replacing("absent", "A", records=None, comments=[]),
            replacing("remark", "A", "192.0.2.1", comments=[{"content": "a", "account": "b"}]),
        )
    ),
    Case(
        f"PATCH {PDNS}",
        replacing("www", "ALIAS", "mail.$zone."),
        A_ZONE,
        RECORDS,
        varied=False,
        transient=b"192.0.2.1",
    ),
    Case(
        f"PATCH {PDNS}",
        replacing("app", "ALIAS", "www.$zone."),
        A_ZONE,
        [f"GET {PDNS}?rrset_name=app.$zone."],
        varied=False,
    ),
    Case(
        f"PATCH {PDNS}",
        replacing("app", "CNAME", "a.example."),
        [*A_ZONE, request(f"PATCH {PDNS}", replacing("app", "ALIAS", "www.$zone."))],
        varied=False,
    ),
    Case(f"PUT {PDNS}/notify", given=A_ZONE),
    Case(f"PUT {PDNS}/rectify", given=A_ZONE),
    Case(f"PUT {PDNS}/axfr-retrieve", given=A_SECONDARY),
    Case(f"DELETE {PDNS}", None, A_ZONE, SETTINGS),
    Case(
        f"POST {PDNS}/cryptokeys", {"keytype": "csk", "active": True}, A_ZONE, [f"GET {PDNS}"], values=False
    ),
    Case(f"GET {PDNS}/cryptokeys", given=A_PDNS_KEY, values=False),
    Case(f"GET {PDNS}/cryptokeys/$id", given=A_PDNS_KEY, values=False),
    Case(f"PUT {PDNS}/cryptokeys/$id", {"active": True}, A_PDNS_KEY),
    Case(f"DELETE {PDNS}/cryptokeys/$id", given=A_PDNS_KEY, varied=False),
    Case(f"GET {PDNS}/metadata", given=[*A_ZONE, request(f"POST {PDNS}/metadata", ACL)]),
    Case(f"GET {PDNS}/metadata/ALLOW-AXFR-FROM", given=[*A_ZONE, request(f"POST {PDNS}/metadata", ACL)]),
    Case(f"POST {PDNS}/metadata", ACL, A_ZONE, SETTINGS),
    Case(f"PUT {PDNS}/metadata/ALLOW-AXFR-FROM", ACL, A_ZONE, SETTINGS),
    Case(f"DELETE {PDNS}/metadata/ALLOW-AXFR-FROM", None, A_ZONE, SETTINGS),
    Case(
        f"POST {SERVER}/tsigkeys",
        {"name": "$name", "algorithm": "hmac-sha256", "key": SECRET},
        then=[f"GET {SERVER}/tsigkeys/$name"],
        values=False,
    ),
    Case(f"GET {SERVER}/tsigkeys/$name", given=A_TSIG_KEY),
    Case(
        f"PUT {SERVER}/tsigkeys/$name",
        {"algorithm": "hmac-sha512"},
        A_TSIG_KEY,
        [f"GET {SERVER}/tsigkeys/$name"],
    ),
    Case(f"DELETE {SERVER}/tsigkeys/$name", None, A_TSIG_KEY, [f"GET {SERVER}/tsigkeys/$name"]),
    Case(f"POST {SERVER}/views/$name", {"name": "$zone..$name"}, A_ZONE + A_VIEW, VIEW),
    Case(f"GET {SERVER}/views/$name", given=A_VARIANT),
    Case(f"DELETE {SERVER}/views/$name/$zone..$name", None, A_VARIANT, VIEW),
    Case(f"DELETE {SERVER}/views/$name", None, A_VIEW, VIEW),
    Case(f"GET {SERVER}/networks/$net.0/24", given=A_VIEW),
    Case(f"PUT {SERVER}/networks/$net.0/25", {"view": "$name"}, A_VIEW, VIEW),
    *(Case(f"GET {PDNS_VIEW}{path}", given=A_VARIANT, values=False) for path in ("", "/config")),
    *(Case(f"GET {PDNS_VIEW}/zones{path}", given=A_VARIANT) for path in ("/$zone.", "/$zone./export")),
    *(Case(f"PUT {PDNS_VIEW}/zones/$zone./{step}", given=A_VARIANT) for step in ("notify", "rectify")),
    Case(f"PATCH {PDNS_VIEW}/zones/$zone.", replacing("a", "A", "192.0.2.1"), A_VARIANT, varied=False),
]
A_ROUTER = [
    *A_ZONE,
    request("PUT /v1/tokens/$name", {"write": ["zone:$zone"], "only": ["home.$zone A,AAAA"]}),
]
WITH_PASSWORD = {"Authorization": "Basic $basic"}
UPDATE = "hostname=home.$zone&myip=192.0.2.7"
DYNDNS = [
    Case(f"HEAD /nic/update?{UPDATE}", given=A_ROUTER, headers=WITH_PASSWORD, status=405),
    Case(f"GET /nic/update?{UPDATE}", None, A_ROUTER, RECORDS, WITH_PASSWORD),
    *(
        Case(f"GET /nic/update?{UPDATE}{more}", None, A_ROUTER, RECORDS, WITH_PASSWORD, varied=False)
        for more in (
            ",2001:db8::1",
            "&wildcard=ON",
            "&wildcard=OFF",
            "&backmx=YES",
            "&offline=NO",
            "&offline=YES",
            "&ttl=300",
        )
    ),
    Case(
        "POST /nic/update",
        UPDATE,
        A_ROUTER,
        RECORDS,
        WITH_PASSWORD | {"Content-Type": "application/x-www-form-urlencoded"},
    ),
]
DNS_MESSAGE = {"Content-Type": "application/dns-message"}
PKARR_AND_DOH = [
    Case("PUT /pkarr/$key", "$packet", then=["GET /pkarr/$key"]),
    Case("PUT /$key", "$packet", then=["GET /$key"]),
    Case("GET /pkarr/$key", given=A_PACKET),
    Case("GET /pkarr/$key", status=404),
    Case("GET /$key", given=A_PACKET),
    Case("GET /v1/packets/$key", given=A_PACKET),
    Case("GET /v1/packets/watch?key=$key&from=1", given=A_PACKET, events=1),
    Case("DELETE /v1/packets/$key", None, A_PACKET, ["GET /pkarr/$key"]),
    Case("GET /resolve?name=_iroh.$key.aspen.local&type=TXT", given=A_PACKET),
    Case("GET /dns-query?name=www.$zone&type=A", given=A_ZONE),
    Case("GET /dns-query?dns=$query64", given=A_ZONE),
    Case("POST /dns-query", "$query", A_ZONE, headers=DNS_MESSAGE),
    Case("PUT /v1/packets/denied/$key", "spam", A_PACKET, ["GET /pkarr/$key"]),
    Case("DELETE /v1/packets/denied/$key", None, [request("PUT /v1/packets/denied/$key", "")], ["GET /$key"]),
    Case("PUT /v1/packets/allowed/$key", "a friend", then=["GET /v1/packets/allowed"]),
    Case("GET /v1/packets/allowed"),
    Case(
        "DELETE /v1/packets/allowed/$key",
        None,
        [request("PUT /v1/packets/allowed/$key", "")],
        ["GET /v1/packets/allowed"],
    ),
]
NODE = [
    *(
        Case(f"GET {path}", values=False)
        for path in (
            "/health",
            "/healthz",
            "/healthcheck",
            "/readyz",
            "/cluster-ticket",
            "/v1/cluster/status",
        )
    ),
    *(
        Case(f"GET {path}", values=False, varied=False)
        for path in ("/metrics", "/v1/metrics/history", "/ui", "/ui/app.js", "/v1/cluster/backup")
    ),
    Case("GET /openapi.json", varied=False, compared=False),
    Case("GET /.well-known/acme-challenge/$name", status=404),
    Case("POST /v1/cluster/accept-damage", values=False, varied=False),
    Case("POST /v1/cluster/confirm-clock", {}, values=False, varied=False),
    Case("POST /v1/cluster/snapshot", {}, values=False, varied=False),
    Case("POST /v1/cluster/profile", {"seconds": 0.1}, values=False, varied=False),
]
# These come last, because they affect all zones, or the whole cluster.
SECOND = {"node_id": 2, "endpoint_id": "$second_id", "addresses": ["$second_address"]}
CLUSTER = [
    Case("PUT /v1/zone-defaults", {"nameservers": ["ns.$zone."]}, then=["GET /v1/zone-defaults"]),
    Case("GET /v1/zone-defaults"),
    Case(f"POST {ZONE}/catalog", {"settings": {}}, values=False, varied=False),
    *(
        Case(line, body, values=False, varied=False)
        for line, body in (
            ("POST /v1/cluster/add-learner", SECOND),
            ("POST /v1/cluster/promote", {"node_id": 2}),
            ("GET /v1/peers", None),
            ("GET /v1/cluster/certificates", None),
            ("GET /v1/prometheus/members", None),
            ("GET /v1/cluster/status", None),
            ("POST /v1/cluster/check", {}),
            ("POST /v1/cluster/transfer-leader", {"node_id": 1}),
            ("POST /v1/cluster/change-membership", {"members": [1, 2]}),
            ("POST /v1/cluster/remove", {"node_id": 2}),
            ("POST /v1/cluster/rotate-identity", {}),
        )
    ),
]
INIT = Case("POST /v1/cluster/init", {}, values=False, varied=False)
"""This comes before `CASES`, which need a settled cluster."""
CASES = [
    *KEY_VALUE,
    *LISTS,
    *NODE,
    *SERVICES,
    *NOTIFICATIONS,
    *CONFIG,
    *ACCESS,
    *PKARR_AND_DOH,
    *DYNDNS,
    *ZONES,
    *TRANSFERS,
    *DNSSEC,
    *POWERDNS,
    *CLUSTER,
]
