"""The words that users bring from other tools, such as etcdctl, consul, pdnsutil, knotc, keymgr and rndc.

These tables are consulted only for commands and options that don't exist. A synonym of a verb runs the
command. Everything else gets a hint from `hints.py`. In a key, `|` separates the alternatives for one word.
"""

from __future__ import annotations

from typing import Final

SYNONYMS: Final = (
    ("list", "ls", "scan"),
    ("show", "get", "status", "info", "describe", "inspect"),
    ("create", "add", "new"),
    ("set", "put", "configure", "update", "modify"),
    ("delete", "remove", "rm", "del"),
    ("copy", "cp"),
    ("check", "verify", "validate", "lint"),
)
"""Verbs with the same meaning. Each of them runs the command that its group has in the same row."""

GROUP_VERBS: Final = {
    # These groups have a verb of their own. It is no synonym elsewhere: `zone revoke` must not delete a zone.
    "cluster list": "status",
    "config delete": "unset",
    "grant delete": "revoke",
    "kv lease create": "grant",
    "kv lease delete": "revoke",
    "kv lease timetolive": "show",
    "service create": "register",
    "service show": "list",
    "token delete": "revoke",
    # To create something never replaces what exists, although `set` would.
    "forward create": "set --if-absent",
    "grant create": "set --if-absent",
    "kv create": "put --if-revision 0",
    "record create": "set --add",
    "view create": "set --if-absent",
    # `config show` and `pkarr show` read files, and `service check` writes.
    "config show": "list",
    "pkarr show": "resolve",
    "service check": "",
}
"""Maps a group and the first verb of a row to what the row's synonyms run there instead, if anything."""

_STATUS: Final = "Use `aspen cluster status`, which shows the leader and the members."
_HEALTH: Final = "Use `aspen health` for a node's health checks, or `aspen doctor` for a diagnosis."
_ADD_MEMBER: Final = (
    "Run `aspen cluster ticket`, and then `aspen cluster join TICKET` on the new machine. "
    "To add a node that is already running, use `aspen cluster add-learner`."
)
_REMOVE_MEMBER: Final = "Use `aspen cluster remove NODE`."
_TRANSFER_LEADER: Final = "Use `aspen cluster transfer-leader NODE`."
_BACKUP: Final = "Use `aspen cluster backup FILE`."
_RESTORE: Final = "Use `aspen cluster restore FILE`."
_VERIFY: Final = "Use `aspen cluster verify FILE`."
_RUN: Final = "Use `aspen node run`, or `aspen dev` for a local test cluster."
_STOP: Final = "Stop a node with SIGTERM or `systemctl stop aspen`."
_RELOAD: Final = (
    "Changes to zones take effect at once, and `aspen zone import ZONE FILE` loads a zone file. "
    "To change a setting, use `aspen config set NAME VALUE`, or edit its file and restart the node."
)
_CONFIGURE: Final = (
    "Use `aspen config set NAME VALUE` for the settings that members share. For the others, edit the "
    "configuration file, run `aspen config check`, and restart the node."
)
_LOGS: Final = "A node logs to standard error. Under systemd, use `journalctl -fu aspen`."
_TOKENS: Final = (
    "Aspen has tokens instead of users, roles and policies: use `aspen token create`, `aspen token list` and "
    "`aspen token revoke`. Pass a token in --token or ASPEN_TOKEN."
)
_LIST_SERVICES: Final = "Use `aspen service list`, or `aspen service list NAME` for the instances of one."
_DRAIN: Final = "Use `aspen service drain NAME ID`, and `aspen service undrain NAME ID` afterwards."
_LEASES: Final = (
    "Use `aspen kv lease grant`, `aspen kv lease keep-alive`, `aspen kv lease show`, `aspen kv lease list` "
    "or `aspen kv lease revoke`."
)
_LOCK: Final = "Use `aspen kv lock NAME -- COMMAND`."
_LIST_RECORDS: Final = "Use `aspen record list ZONE`, or `aspen zone export ZONE` for a zone file."
_SET_RECORD: Final = "Use `aspen record set NAME TYPE DATA`. With --add, it keeps the existing records."
_DELETE_RECORD: Final = "Use `aspen record delete NAME TYPE`."
_EDIT_ZONE: Final = (
    "Each `aspen record set` takes effect at once. To make several changes atomically, edit the output of "
    "`aspen zone export ZONE`, and load it with `aspen zone import ZONE FILE`."
)
_IMPORT_ZONE: Final = "Use `aspen zone import ZONE FILE`."
_SECURE: Final = "Use `aspen zone secure ZONE`. Aspen then keeps the zone signed."
_UNSECURE: Final = "Use `aspen zone unsecure ZONE`."
_ROLLOVER: Final = "Use `aspen zone rollover ZONE`. Aspen generates, publishes and retires the keys itself."
_SECONDARY: Final = "Use `aspen zone secondary ZONE --primary ADDRESS`."
_REFRESH: Final = "Use `aspen zone retransfer ZONE`."
_NOTIFY: Final = (
    "Every change sends NOTIFY. Set the targets with `aspen zone configure ZONE --notify ADDRESS`."
)
_NO_FLUSH: Final = "There is nothing to flush: every change to a zone is stored and served at once."
_ZONE_SETTINGS: Final = "Use `aspen zone configure ZONE` to change settings, and `aspen zone show ZONE`."
_METRICS: Final = "Use `aspen queries top` or `aspen cluster status`. A node serves its metrics at /metrics."
_FAILOVER: Final = (
    "Use `aspen service check SERVICE ADDRESS --check URL --name NAME` to make a name follow the servers "
    "that work, and `aspen service list` for their state."
)
_SEARCH: Final = "Use `aspen search TEXT`."
_DIG: Final = "Use `aspen dig NAME TYPE`."

COMMAND_HINTS: Final = {
    # Members
    "status|info|members|member|nodes|leader|endpoint|operator|raft": _STATUS,
    "cluster members|member|nodes|peers|list-peers|leader": _STATUS,
    "node list|ls|status|info|show|members": _STATUS,
    "catalog nodes|datacenters": _STATUS,
    "endpoint|cluster|node health": _HEALTH,
    "alarm|troubleshoot|ping": _HEALTH,
    "operator autopilot": "Use `aspen cluster status`. See also `aspen node run --auto-cluster`.",
    "endpoint hashkv": "Use `aspen cluster check`.",
    "join": _ADD_MEMBER,
    "member|members|node|cluster add|add-member|join": _ADD_MEMBER,
    "cluster member|members add": _ADD_MEMBER,
    "member|members update": "Use `aspen cluster add-learner`, which also changes a member's address.",
    "member|members|node promote": "Use `aspen cluster promote NODE`.",
    "cluster member|members promote": "Use `aspen cluster promote NODE`.",
    "leave|force-leave": _REMOVE_MEMBER,
    "member|members|node remove|rm|delete": _REMOVE_MEMBER,
    "member|members|node|cluster leave|force-leave|remove-peer": _REMOVE_MEMBER,
    "cluster member|members remove": _REMOVE_MEMBER,
    "operator raft remove-peer": _REMOVE_MEMBER,
    "move-leader": _TRANSFER_LEADER,
    "cluster move-leader|step-down": _TRANSFER_LEADER,
    "operator raft transfer-leader": _TRANSFER_LEADER,
    "rtt": "Use `aspen peers`.",
    # Backups and maintenance
    "backup|snapshot|zone-backup": _BACKUP,
    "cluster save": _BACKUP,
    "cluster snapshot save": _BACKUP,
    "restore|zone-restore": _RESTORE,
    "snapshot restore": _RESTORE,
    "cluster snapshot restore": _RESTORE,
    "snapshot status|inspect|decode": _VERIFY,
    "cluster snapshot status|inspect": _VERIFY,
    "defrag": "Use `aspen node compact` while the node is stopped.",
    "compaction|compact": (
        "Aspen discards old revisions by itself. To reclaim disk space, use `aspen node compact`."
    ),
    "make-mirror": "Use `aspen kv export` and `aspen kv import`.",
    "debug": "Use `aspen doctor`, or `aspen cluster profile` to profile a node.",
    "check perf|datascale": "Aspen has no load test. To profile a node, use `aspen cluster profile`.",
    # Running a node
    "agent|server|serve|start|run": _RUN,
    "node start|serve": _RUN,
    "stop|halt|shutdown": _STOP,
    "node stop": _STOP,
    "reload|reconfig|zone-reload": _RELOAD,
    "zone|config|node reload": _RELOAD,
    "monitor|logs|trace|notrace": _LOGS,
    "querylog|dnstop": "Use `aspen queries watch` or `aspen queries top`.",
    "stats|zone-stats|metrics": _METRICS,
    "validate|conf-check": "Use `aspen config check`.",
    "conf-read|conf-list|conf-get|conf-export": "Use `aspen config list`, or `aspen config show` for a file.",
    "conf-begin|conf-set|conf-unset|conf-commit|conf-import": _CONFIGURE,
    "config write|edit|add": _CONFIGURE,
    "completion": "Use `aspen --install-completion` or `aspen --show-completion`.",
    # Access control
    "acl|auth|user|role|login|logout": _TOKENS,
    "keygen|keyring": (
        "Members share a cluster secret: generate one with `openssl rand -hex 32`. "
        "For a pkarr key, use `aspen pkarr keygen`."
    ),
    "tls": "Members need no certificates to encrypt their connections. Set up HTTPS in the configuration.",
    # Services
    "services|catalog": _LIST_SERVICES,
    "health service|checks|state": _LIST_SERVICES,
    "service health|instances": _LIST_SERVICES,
    "services register": "Use `aspen service register --file PATH`, or `aspen service register NAME`.",
    "deregister": "Use `aspen service remove NAME ID`.",
    "service|services deregister|unregister": "Use `aspen service remove NAME ID`.",
    "failover|fail-over|healthcheck|health-check|checks|gslb": _FAILOVER,
    "service|record|zone failover|fail-over|healthcheck|health-check": _FAILOVER,
    "maint": _DRAIN,
    "service maint|maintenance|disable|enable": _DRAIN,
    "connect|intention|peering": "Aspen has no service mesh. For service discovery, see `aspen service`.",
    "event|exec": "Write a key with `aspen kv put`, and react to it with `aspen kv watch`.",
    "pkarr add|create|set|put|update": (
        "Use `aspen pkarr publish --key FILE RECORD`, which replaces all records."
    ),
    # Keys, without the name of their group
    "put|set": "Use `aspen kv put KEY VALUE`. For a DNS record, use `aspen record set NAME TYPE DATA`.",
    "get": "Use `aspen kv get KEY`, or `aspen kv scan PREFIX` for several keys.",
    "del|rm": "Use `aspen kv delete KEY`.",
    "ls": "Use `aspen kv scan PREFIX`.",
    "lease|session": _LEASES,
    "lease timetolive": "Use `aspen kv lease show LEASE`.",
    "lock|elect": _LOCK,
    "watch": "Use `aspen kv watch KEY -- COMMAND` for keys, or `aspen service watch NAME` for a service.",
    # Subcommands of `aspen kv`
    "kv semaphore": "Use `aspen kv lock -n 3 NAME -- COMMAND` to admit three holders.",
    "kv elect|unlock": (
        "Use `aspen kv lock NAME -- COMMAND`. The holder of the lock is the leader until its command ends."
    ),
    "kv keys|range": "Use `aspen kv scan PREFIX`, with --keys-only to omit the values.",
    "kv session": _LEASES,
    "kv compaction|compact": "Aspen discards old revisions by itself.",
    "kv lease keepalive|renew": "Use `aspen kv lease keep-alive LEASE`.",
    # Zones and records
    "zones|list-all-zones": "Use `aspen zone list`.",
    "find|grep|search-data": _SEARCH,
    "zone|record|kv|service search|find|grep": _SEARCH,
    "zone list-all": "Use `aspen zone list`.",
    "create-zone|addzone": "Use `aspen zone create ZONE --ns NAME`.",
    "delete-zone|delzone|zone-purge": "Use `aspen zone delete ZONE`.",
    "show-zone|showzone|zonestatus|zone-status": (
        "Use `aspen zone show ZONE`, or `aspen zone dnssec ZONE` for its DNSSEC status."
    ),
    "check-zone|check-all-zones|zone-check": "Use `aspen zone check ZONE`.",
    "list-zone|zone-read|zone-get|dumpdb|records|rrset": _LIST_RECORDS,
    "zone records|dump": _LIST_RECORDS,
    "load-zone|clear-zone": _IMPORT_ZONE,
    "zone load|clear": _IMPORT_ZONE,
    "add-record|replace-rrset|zone-set": _SET_RECORD,
    "rrset add|replace": _SET_RECORD,
    "zone add-record": _SET_RECORD,
    "delete-rrset|zone-unset": _DELETE_RECORD,
    "rrset delete": _DELETE_RECORD,
    "edit-zone|zone-begin|zone-commit|zone-abort|zone-diff|nsupdate": _EDIT_ZONE,
    "freeze|thaw|zone-freeze|zone-thaw": _EDIT_ZONE,
    "zone edit|freeze|thaw": _EDIT_ZONE,
    "zone history": "Use `aspen zone log ZONE`.",
    "zone rollback|revert": "Use `aspen zone undo ZONE`.",
    "zone enable|disable": "Use `aspen zone configure ZONE` with --enable or --disable.",
    "modzone|set-meta|get-meta|add-meta|metadata": _ZONE_SETTINGS,
    "increase-serial": "Every change increases the serial. To choose one, use `aspen record set ZONE SOA`.",
    "flush|flushname|flushtree|sync|zone-flush": _NO_FLUSH,
    "query|lookup|nslookup|host|kdig|drill": _DIG,
    # Zone transfers
    "create-secondary-zone|create-slave-zone|change-secondary-zone-primary": _SECONDARY,
    "zone create-secondary|change-primary|slave": _SECONDARY,
    "set-kind": "Use `aspen zone secondary ZONE --primary ADDRESS`, or `aspen zone promote ZONE`.",
    "refresh|retransfer|retrieve|zone-refresh|zone-retransfer": _REFRESH,
    "zone refresh|retrieve": _REFRESH,
    "notify|zone-notify": _NOTIFY,
    "zone notify": _NOTIFY,
    "list-member-zones|set-catalog": "Use `aspen zone catalog NAME`.",
    "tsig|tsigkey|generate-tsig-key|import-tsig-key|tsig-keygen": "Use `aspen zone key add NAME`.",
    "zone tsig": "Use `aspen zone key add NAME` or `aspen zone key list`.",
    "list-tsig-keys|tsig-list": "Use `aspen zone key list`.",
    "tsigkey list": "Use `aspen zone key list`.",
    "delete-tsig-key|tsig-delete": "Use `aspen zone key remove NAME`.",
    "tsigkey delete": "Use `aspen zone key remove NAME`.",
    "activate-tsig-key|deactivate-tsig-key": "Use `aspen zone configure ZONE --transfer-key KEY`.",
    # DNSSEC
    "secure-zone|secure-all-zones|sign|zone-sign|loadkeys|zone-keys-load": _SECURE,
    "rectify-zone|rectify-all-zones": _SECURE,
    "zone sign|rectify": _SECURE,
    "disable-dnssec": _UNSECURE,
    "zone unsign|insecure|dnssec-disable": _UNSECURE,
    "dnssec|signing": "Use `aspen zone dnssec ZONE` for the status, or `aspen zone secure ZONE` to sign it.",
    "zone-key-rollover|add-zone-key|remove-zone-key|activate-zone-key|deactivate-zone-key": _ROLLOVER,
    "zone key-rollover|add-key|remove-key": _ROLLOVER,
    "zone-ksk-submitted": "Use `aspen zone ds-seen ZONE`.",
    "export-zone-ds": "Use `aspen zone ds ZONE`.",
    "zone export-ds": "Use `aspen zone ds ZONE`.",
    "list-keys|export-zone-dnskey|keymgr": "Use `aspen zone dnssec-key list ZONE`.",
    "zone list-keys|export-dnskey": "Use `aspen zone dnssec-key list ZONE`.",
    "export-zone-key": "Use `aspen zone dnssec-key export ZONE`.",
    "zone export-key": "Use `aspen zone dnssec-key export ZONE`.",
    "import-zone-key": "Use `aspen zone dnssec-key import ZONE FILE`.",
    "zone import-key": "Use `aspen zone dnssec-key import ZONE FILE`.",
    "migrate knot|nsd": "Use `aspen migrate axfr SERVER`, with --catalog or --zone-list.",
    "migrate pdns": "Use `aspen migrate powerdns URL`.",
    "migrate bind9|named": "Use `aspen migrate bind FILE`.",
}
"""Maps the words after `aspen` to a hint. The longest match wins."""

OPTION_HINTS: Final = {
    "": {
        "endpoints|endpoint|http-addr|server|host|url|address": "Use --addr URL, or set ASPEN_ADDR.",
        "w|write-out|format|o|output|pretty|detailed": "Use --json for output that programs can read.",
        "user|password|token-file|api-key": "Use --token, or set ASPEN_TOKEN.",
        "stale": "Use --consistency stale.",
        "consistent": "Use --consistency consistent, which is the default.",
        "cacert|ca-file|ca-path|insecure-skip-tls-verify": "To trust a CA, name its file in SSL_CERT_FILE.",
        "cert|client-cert|client-key": "Use --token. Aspen doesn't authenticate clients by certificate.",
        "dial-timeout|command-timeout": "Use --timeout.",
        "datacenter|namespace|partition": "A cluster has no such divisions. Select a cluster with --addr.",
        "y|f|force": "Use --yes.",
        "c|config-file|config-dir": "Use --config FILE.",
        "v|V|version": "For the version, use `aspen version`.",
    },
    "node run": {
        "dev": "Use `aspen dev`.",
        "bind|listen-peer-urls": "Use --host and --quic-port.",
        "advertise|initial-advertise-peer-urls": "Use --advertise-addr HOST[:PORT].",
        "client|http-port|listen-client-urls|advertise-client-urls": "Use --http-addr HOST:PORT.",
        "bootstrap|initial-cluster": "Use --init, with --peers for the other members.",
        "bootstrap-expect": "Use --auto-cluster N.",
        "join|retry-join": "Use `aspen cluster join TICKET`.",
        "name|node": "Use --node-id.",
        "encrypt|initial-cluster-token": "Use --cluster-secret-file.",
        "domain": "Use --origin.",
        "server": "Every node is a server. For one that doesn't vote, use --learner.",
    },
    "record": {"view": "Write the view after the name, as in www.example.com..internal."},
    "zone": {"view": "Write the view after the zone, as in example.com..internal."},
    "cluster status": {"cluster": "The status already lists all members."},
    "health": {"cluster": "This checks one node. For all members, use `aspen cluster status`."},
    "service": {
        "name|service": "Pass the name of the service as the first argument.",
        "meta": "Instances have no metadata, but a tag can be any text, as in --tag version=1.2.",
    },
    "service register": {"every|interval": "A check runs three times per --ttl."},
    "service remove|drain|undrain": {"id": "Pass the ID after the name of the service."},
    "service list": {"tags": "The list already shows the tags. To filter by one, use --tag."},
    "dig": {
        "y|k": "`aspen dig` can't sign queries with TSIG. Use dig, or `aspen zone export ZONE`.",
        "view": "The client selects the view: use --as ADDRESS or --as-key KEY.",
        "f": "Send one query per command, for example with `xargs -L 1`.",
        "b|m|u": "`aspen dig` doesn't support this option. Use dig.",
        "r": "Leave it out: `aspen dig` never reads ~/.digrc.",
        "timeout": "Use +timeout=DURATION.",
        "dnssec|tls|https|norecurse|trace": "Query options start with a plus sign, as in +dnssec.",
    },
    "token create": {
        "ttl|expires-ttl": "Use --days.",
        "policy-name|policy-id|role-name": "Use --read and --write.",
    },
    # Options of `aspen kv`
    "kv": {
        "cas|modify-index": "Use --if-revision N, or `aspen kv cas KEY EXPECTED VALUE`.",
        "prev-kv": "To see a key's previous value, run `aspen kv get KEY --revision N`.",
        "hex|base64": "The output of --json has each key and value in base64.",
        "d|discovery-srv|discovery-srv-name": "Use --addr URL, with commas between several nodes.",
        "insecure-transport|insecure-discovery|tls-server-name": (
            "The URL in --addr selects HTTP or HTTPS, and the name that the certificate must have."
        ),
        "dial-timeout|command-timeout|keepalive-time|keepalive-timeout": (
            "The timeouts of requests are fixed. To limit a whole command, run it with timeout(1)."
        ),
    },
    "kv get": {
        "prefix|recurse": "Use `aspen kv scan PREFIX` to read several keys.",
        "keys|keys-only|separator": "Use `aspen kv scan PREFIX --keys-only` to list keys.",
        "from-key": "Use `aspen kv scan --start KEY`.",
        "count-only": "Use `aspen kv scan PREFIX --count`.",
        "limit|order|sort-by": "Use `aspen kv scan PREFIX`, which has --limit and --desc, and sorts by key.",
        "min-create-rev|max-create-rev|min-mod-rev|max-mod-rev": (
            "Filter the output of `aspen kv scan PREFIX --json`, which includes the revisions."
        ),
    },
    "kv scan": {
        "recurse": "A scan always lists all keys with the prefix: use `aspen kv scan PREFIX`.",
        "keys|separator": "Use --keys-only, which lists whole keys at any depth.",
        "from-key": "Use --start KEY.",
        "count-only": "Use --count.",
        "order|sort-by": "Use --desc for descending order. A scan is always sorted by key.",
        "print-value-only": "Use --json, or `aspen kv get KEY` for one value.",
    },
    "kv put": {
        "acquire|release": _LOCK,
        "session": "Use --lease ID, or `aspen kv lock NAME -- COMMAND` for a lock.",
        "ignore-lease": "Use --lease ID. `aspen kv get KEY --json` shows the key's current lease.",
        "ignore-value": "Pipe `aspen kv get KEY -o -` into `aspen kv put KEY -` to keep the value.",
        "base64": "Decode the value first: `base64 -d | aspen kv put KEY -`.",
        "flags": "Keys have no flags. Store them in the value, or in a second key.",
    },
    "kv delete": {
        "recurse|r|recursive": "Use --prefix.",
        "from-key|range": "Use --prefix. To delete other ranges, send `DELETE /v1/kv?start=…&end=…`.",
    },
    "kv import": {"prefix": "Keys are imported under the names in the file. Edit the file to move them."},
    "kv txn": {"i|interactive": "Pass the transaction as JSON. For the format, see `aspen kv txn -h`."},
    "kv watch": {
        "type": "Use `aspen kv watch KEY`, --prefix PREFIX or --service NAME.",
        "tag|passingonly|state": "Have the command run `aspen service list NAME --passing --tag TAG`.",
        "recurse": "Use --prefix PREFIX.",
        "shell": "The command is never run by a shell. For that, use `-- sh -c '…'`.",
        "i|interactive": "To watch several prefixes, repeat --prefix.",
        "progress-notify": "Progress events are available from `GET /v1/watch`.",
    },
    "kv lock": {
        "try|w|wait": "Use --timeout DURATION, or --no-wait.",
        "nonblock|nb": "Use --no-wait.",
        "shell|c": "The command is never run by a shell. For that, use `-- sh -c '…'`.",
        "child-exit-code": "`aspen kv lock` always exits with the command's exit code.",
        "pass-stdin": "`aspen kv lock` always passes its standard input to the command.",
        "monitor-retry": "Use --ttl. A longer lease outlasts a longer outage.",
        "name": "Pass the name of the lock as the first argument.",
        "verbose": "To see the holder and the waiters, run `aspen kv scan NAME/`.",
    },
    "kv lease show": {"keys": "`aspen kv lease show` always lists the attached keys."},
}
"""Maps a command or group to hints for its options, which are written without dashes. The hints of the most
specific command win, and those under the empty name apply everywhere."""
