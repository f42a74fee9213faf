"""Validation of checks. These tests call only the validator, and connect to nothing."""

import pytest

from aspen.client import CheckConfig
from aspen.errors import InputError
from aspen.services.checks.core.config import ServiceCheck, validate_config, validate_load

PUBLIC = "192.0.2.1"
LOCAL = ["127.0.0.1", "127.9.9.9", "::1", "169.254.169.254", "fe80::1", "fd00:ec2::254", "64:ff9b::7f00:1"]
NEVER = ["0.0.0.0", "0.1.2.3", "::", "224.0.0.1", "ff02::1", "255.255.255.255", "fe80::1%eth0"]
NEVER += ["::ffff:127.0.0.1", "::ffff:192.0.2.1", "127.1", "2130706433", "0177.0.0.1", "localhost", ""]
PLACES = {
    "address": lambda address: CheckConfig("tcp:80", (address,)),
    "backup": lambda address: CheckConfig("tcp:80", (PUBLIC,), backups=(address,)),
    "via": lambda address: CheckConfig("tcp:80", (PUBLIC,), via={PUBLIC: address}),
}


@pytest.mark.parametrize("place", PLACES)
def test_local_addresses_need_check_local(place):
    for address in LOCAL:
        config = PLACES[place](address)
        assert validate_config(config, allow_local=True) == config
        with pytest.raises(InputError, match="check_local"):
            validate_config(config, allow_local=False)


@pytest.mark.parametrize("place", PLACES)
def test_only_plain_unicast_addresses_are_accepted(place):
    for address in NEVER:
        with pytest.raises(InputError):
            validate_config(PLACES[place](address), allow_local=True)


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"check": "curl example.com"}, "the voters run no commands"),
        ({"check": "file:///etc/passwd"}, "is not a check"),
        ({"check": "tcp"}, "needs the instance's port"),
        ({"check": "tcp://10.0.0.1:80"}, "use via"),
        ({"check": "tcp:0"}, "port"),
        ({"check": "http://example.com:70000/"}, "port"),
        ({"check": "http:///health"}, "host name"),
        ({"check": "http://[example/"}, "invalid host"),
        ({"check": "http://user:secret@example.com/"}, "password"),
        ({"check": "http://example.com/\r\nX: y"}, "ASCII"),
        ({"addresses": ()}, "needs 1 to"),
        ({"backups": (PUBLIC,)}, "listed twice"),
        ({"via": {"192.0.2.9": "10.0.0.1"}}, "not one of the addresses"),
        ({"contains": "ok"}, "needs an HTTP"),
        ({"insecure": True}, "needs an HTTPS"),
        ({"every_ms": 1_000, "timeout_ms": 2_000}, "must not exceed"),
        ({"every_ms": 0}, "every_ms"),
        ({"failures": 0}, "failures"),
        ({"when_all_fail": "some"}, "when_all_fail"),
    ],
)
def test_invalid_checks_are_rejected(fields, reason):
    config = CheckConfig(**{"check": "tcp:80", "addresses": (PUBLIC,), **fields})
    with pytest.raises(InputError, match=reason):
        validate_config(config, allow_local=False)


def test_url_gives_port_host_and_path():
    config = CheckConfig("https://www.example.com:8443/health?full=1#top", (PUBLIC,))
    (target,) = ServiceCheck("web", config).targets.values()
    endpoint = target.probe.endpoint
    assert endpoint == ("https", 8443, "www.example.com", "www.example.com:8443", "/health?full=1")


@pytest.mark.parametrize(
    ("check", "stored"),
    [
        ("tcp", "tcp:8000"),
        ("TCP:80", "tcp:80"),
        (f"tcp://{PUBLIC}:80", "tcp:80"),
        ("tcp://db.example.com:80", "tcp:80"),
        (" HTTP://example.com/Health", "http://example.com/Health"),
    ],
)
def test_checks_are_stored_in_the_form_that_all_versions_read(check, stored):
    assert validate_config(CheckConfig(check, (PUBLIC,), port=8000), allow_local=False).check == stored


def test_ids_are_labels():
    config = validate_config(CheckConfig("tcp:80", (PUBLIC, "2001:DB8::")), allow_local=False)
    assert list(ServiceCheck("web", config).targets) == ["192-0-2-1", "2001-db8-0-0-0-0-0-0"]


def many(service: str, count: int, **fields: int) -> ServiceCheck:
    addresses = tuple(f"2001:db8::{number + 1:x}" for number in range(count))
    return ServiceCheck(service, CheckConfig("tcp:80", addresses, **fields))


def test_500_addresses_leave_room_for_other_services():
    validate_load([many("large", 500), many("small", 10, failures=2)])


def test_equal_checks_count_once():
    validate_load([many("first", 500), many("second", 500)])


def test_probe_rate_is_limited():
    with pytest.raises(InputError, match="500 probes per second"):
        validate_load([many("web", 500, every_ms=1_000)])
