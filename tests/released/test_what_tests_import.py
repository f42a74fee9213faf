"""Tests import only public modules and modules that are a contract, so that they survive refactoring."""

import ast
from fnmatch import fnmatch
from importlib.util import find_spec
from pathlib import Path

TESTS = Path(__file__).parents[1]
ALLOWED = {
    "a progress display that only a terminal shows": "cli.zone.importing",
    "public": """api api.* client client.* config config.* deterministic errors identity identity.*
        operations.kv_types limits limits.format base.z32
        apply cli.main migrate node pkarr.client""",
    "the offline commands, which a test runs in-process as another user": "cluster.offline",
    "the estimate of a start's duration, likewise": "cluster.store_check",
    "the rules by which `aspen setup` keeps files and secrets": "cli.setup.*",
    "the translation of other servers' configurations": "migrate.core.*",
    "the DNS directory, and the order of its steps": "apply.applying apply.core.* apply.directory",
    "the syntax of addresses, and the bound on responses": "base.addresses base.bodies",
    "wire formats": """dns.wire.* pkarr.core.* discovery.core.* net.handshake net.records net.streams
        nat_relay.core raft.node.snapshots pkarr.dht pkarr.dht_network tcp.proxy_header""",
    "the Raft core, and the order of its writes and messages": """raft.core.* telemetry.tracing
        raft.node.writer
        raft.node.commit_notices raft.node.transport""",
    "the rules by which members agree on the time": "cluster.clock",
    "the rules by which a member knows that it is behind": "cluster.currency cluster.lag",
    "the protocol by which a damaged member finds a good copy": "cluster.repair",
    "the rules by which background work is retried and overdue": "base.backlog cluster.duties",
    "the rules by which a secret is too weak": "base.token_secrets",
    "the rules by which addresses are ranked and evicted": "base.dial_outcomes net.address_book",
    "the rules by which a UDP worker pauses": "nameserver.pacing",
    "the bound on the spool's space": "base.spool",
    "the rules by which a long task yields": "base.tasks",
    "the rule that an edit keeps its work after a conflict": "zones.edit.source",
    "the rule that tells a slow peer from one that has stopped": "base.progress_deadline",
    "the rules by which an ALIAS is examined and reported": """zones.aliases.external zones.aliases.failures
        zones.aliases.watch""",
    "the rules by which notifications are sent, and what Aspen expects of Apprise": """notifications.core.*
        notifications.sender notifications.worker""",
    "the rules by which voters decide on checked addresses": "checks.core.*",
    "the rules by which queries are sampled, counted and filtered": """queries.core.* queries.watches
        nameserver.query_sampler nameserver.query_samples""",
    "the codes of problems, and the rules by which members' reports are merged": "problems.*",
    "the protocol by which members share their queries": "queries.cluster queries.exchange",
    "the rules by which members admit clients": """base.networks dns.answer.views dns.zones.acl
        dns.zones.audience dns.zones.views""",
    "text of records": """dns.text.* dns.formats.zone_reader dns.zones.zone_file dns.zones.record_input
        dns.formats.conversion dns.formats.detection dns.dnssec.records
        dns.dnssec.key_files dns.dnssec.keys""",
    "replicated commands, and what they contain": """state.commands state.*.commands state.level
        state.state_hash state.settings state.zones.change dns.zones.rules dns.zones.zone dns.dnssec.rollover
        dns.dnssec.parent_problems""",
    "formats on disk and between processes": """raft.node.log_files raft.node.storage state.store.*
        dns.answer.packet_answers dns.answer.packet_zone nameserver.members_file nameserver.udp_answers""",
    "what Aspen expects of structlog and prometheus-client": "telemetry.embedded_log telemetry.metrics",
    "what Aspen expects of the system and of aioquic": """base.systemd nameserver.datagrams nameserver.sockets
        net.quic_internals""",
}


def modules_of(file):
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.Import):
            yield from (name.name for name in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module.startswith("aspen"):
            is_package = find_spec(node.module).submodule_search_locations is not None
            for name in (f"{node.module}.{name.name}" for name in node.names):
                yield name if is_package and find_spec(name) else node.module


def test_tests_import_only_what_is_public_or_a_contract():
    patterns = " ".join(ALLOWED.values()).split()
    inner = {
        f"{file.relative_to(TESTS)}: {module}"
        for file in TESTS.rglob("test_*.py")
        for module in modules_of(file)
        if module.startswith("aspen.") and not any(fnmatch(module[6:], each) for each in patterns)
    }
    assert not inner, "\n".join(sorted(inner))
