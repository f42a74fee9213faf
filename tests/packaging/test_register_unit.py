"""Runs aspen-register.service under a real systemd."""

import json

import pytest

from tests.support.packaging.booted import booted, install, skip_unless_systemd_boots
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.root, pytest.mark.nightly]

UNIT = "aspen-register.service"
INSTANCES = 20
MAX_MEMORY_MIB = 100
CHECKS = [
    {"http": "http://127.0.0.1:8080/healthz", "interval": "5s"},
    {"tcp": "127.0.0.1:8080", "interval": "5s"},
    {"args": ["test", "!", "-r", "/etc/aspen/aspen.env"], "interval": "5s"},
    {"args": ["sh", "-c", "test -e /tmp/ready && rm $(mktemp)"], "interval": "5s"},
    {"args": ["systemctl", "is-active", "aspen.service"], "interval": "5s"},
]


def test_one_process_keeps_twenty_instances(tmp_path):
    skip_unless_systemd_boots()
    install(tmp_path / "installed")
    (tmp_path / "register").mkdir()
    with booted(tmp_path / "register", tmp_path / "installed") as machine:

        def define(count: int) -> None:
            services = [
                {"name": "web", "id": f"web{n}", "port": 80 + n, "checks": CHECKS} for n in range(count)
            ]
            settings = {"dns_config": {"only_passing": True}}
            machine.write("/etc/aspen-register.d/web.json", json.dumps({"services": services, **settings}))

        def served() -> list[dict[str, object]]:
            listing = machine.do("curl", "--silent", "http://127.0.0.1:8080/v1/services/web?passing=true")
            return json.loads(listing)["instances"]

        machine.block("ip link add own type veth; ip address add 192.0.2.4/24 dev own; ip link set own up")
        machine.write("/etc/aspen/aspen.env", "ASPEN_COOKIE=7d1f0e6b2c9a48d5b3e0f1a2c3d4e5f6\n")
        machine.write("/etc/aspen/aspen.toml", 'node_id = 1\ninit = true\nhost = "127.0.0.1"\n')
        machine.systemctl("start aspen.service")
        token = machine.block("aspen token create web --write keys:aspen/services/web/")
        machine.write("/etc/aspen/register.env", f"ASPEN_TOKEN={token}\n")
        machine.do("touch", "/tmp/ready")
        define(INSTANCES)
        machine.systemctl(f"enable --now {UNIT}")
        wait_until(lambda: len(served()) == INSTANCES, "all instances are in DNS", 60, 0.2)
        assert {address for instance in served() for address in instance["addresses"]} == {"192.0.2.4"}
        resident_mib = int(machine.do("ps", "-o", "rss=", machine.show(UNIT, "MainPID"))) / 1_024
        print(f"{INSTANCES} instances take {resident_mib:.0f} MiB")
        assert resident_mib < MAX_MEMORY_MIB

        owners = {instance["owner"] for instance in served()} | {""}
        machine.systemctl(f"restart --no-block {UNIT}")

        def is_taken_over() -> bool:
            instances = served()
            assert len(instances) == INSTANCES
            return not owners & {instance["owner"] for instance in instances}

        wait_until(is_taken_over, "the new process owns all instances", 60)
        define(INSTANCES - 1)
        machine.systemctl(f"reload {UNIT}")
        wait_until(lambda: len(served()) == INSTANCES - 1, "the removed instance is gone", 60, 0.2)
        assert machine.show(UNIT, "StatusText") == f"Definitions: {INSTANCES - 1} accepted, 0 refused"
        machine.systemctl(f"stop {UNIT}")
        assert (served(), machine.show(UNIT, "Result")) == ([], "success")
