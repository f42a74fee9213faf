"""Keys of the store as TXT records: which key a name is, and what its zone denies."""

from dns.rcode import NOERROR, NXDOMAIN
from dns_zones import MemoryZones, zone_from_text

from aspen.dns.answer.lookup import View
from aspen.dns.answer.settings import DnsSettings
from aspen.limits import DNS_KV_TEXT_BYTES


class Keys:
    def __init__(self, **values: bytes) -> None:
        self.values = {name.encode(): value for name, value in values.items()}

    def value(self, key: bytes) -> bytes | None:
        return self.values.get(key)

    def any_under(self, prefix: bytes) -> bool:
        return any(key.startswith(prefix) for key in self.values)


def test_a_name_is_a_key_read_from_its_highest_label_and_what_is_not_there_is_denied(served):
    values = {"web/port": b"8080", "deep/er/key": b"", "long": b"x" * 300}
    values["huge"] = bytes(DNS_KV_TEXT_BYTES + 1)
    keys = Keys(other=b"hidden", **{f"dns/{name}": value for name, value in values.items()})
    authored = MemoryZones([zone_from_text("own.kv.aspen.test.", 'port TXT "authored"')])
    settings = DnsSettings(origins=("aspen.test",), kv_prefix="dns/")
    served.view = View.build(served.records, settings, authored, texts=keys)
    for name, *strings in (
        ("port.web", b"8080"),
        ("key.er.deep", b""),
        ("long", b"x" * 255, b"x" * 45),
        ("port.own", b"authored"),  # an authored zone comes first
    ):
        assert [*served.ask(f"{name}.kv.aspen.test.", "TXT").answer[0][0].strings] == strings
    empty = "web", "huge"  # an empty non-terminal, and a value too long to be shown
    for name in (*empty, "we", "other", "port", "x.port.web", ".".join(["y" * 60] * 3)):
        reply = served.ask(f"{name}.kv.aspen.test.", "TXT")
        assert (reply.rcode(), reply.answer) == (NOERROR if name in empty else NXDOMAIN, []), name
        assert str(reply.authority[0].name) == "kv.aspen.test."
    for apex in ("kv.aspen.test.", "aspen.test."):
        assert str(served.ask(apex, "SOA").answer[0].name) == apex


def test_there_is_no_such_zone_unless_asked_for(served):
    served.view = View.build(served.records, DnsSettings(origins=("aspen.test",)), texts=Keys())
    assert str(served.ask("web.kv.aspen.test.", "TXT").authority[0].name) == "aspen.test."
