"""Generates records of every type in presentation format, with random values for the fields of its RFC."""

import base64
import random
import re

# In a template, <a|b> picks one alternative, and {field} is filled from `CHOICES` or by a method of `Fields`.
TYPES = {
    "A": "{ip4}",
    "AAAA": "<::|::1|2001:db8::1|2001:DB8:0:0:1::|::ffff:192.0.2.1>",
    "AFSDB KX MX RT": "{u 16} {name}",
    "AMTRELAY": "{u 8} <0|1> <0 .|1 192.0.2.38|2 2001:db8::15|3 relay.example.>",
    "APL": "<|1:192.0.2.0/24 ><|!1:192.0.2.128/25 ><|2:2001:db8::/32 ><|1:0.0.0.0/0 ><|!2:::/0>",
    "AVC NINFO RESINFO SPF TXT WALLET": "{text}<| {text}><| {text} {text}>",
    "ATMA": r"<+61.2.00|39.246f.000E|\# 3 020102>",
    "A6": "64 ::1 {host}",
    "BRID HHIT OPENPGPKEY": "{base64 1}",
    "CAA": "{u 8} <issue|iodef|issuewild> {text}",
    "CDNSKEY DNSKEY": "{key_flags} <3|DNSSEC> {algorithm} {base64 1}",
    "CDS DLV DS TA": "{u 16} {algorithm} {digest}",
    "CERT": "<PKIX|pgp|1|URI> {u 16} {algorithm} {base64 1}",
    "CNAME DNAME MB MD MF MG MR NS NSAP-PTR PTR": "{name}",
    "CSYNC": "{u 32} 3 {types}",
    "DHCID": "{base64 3}",
    "DOA": '{u 32} {u 32} {u 8} "image/gif" {base64 1}',
    "DSYNC": "<CDS|TYPE300> NOTIFY {u 16} {host}",
    "EID NIMLOC": "{hex 1 20}",
    "EUI48": "{eui 6}",
    "EUI64": "{eui 8}",
    "GPOS": "-32.6882 116.8652 10.0",
    "HINFO": "{text} {text}",
    "HIP": "2 200100107B1A74DF365639CC39F1D578 {whole_base64 3} {host}",
    "HTTPS SVCB": "<0 {host}|{service}|{service}|{service}|{service}>",
    "IPSECKEY": "{u 8} <0 {of3} .|1 {of3} 192.0.2.38|2 {of3} 2001:db8::8002|3 {of3} gw.example.> {base64 1}",
    "ISDN": "{text}<| {text}>",
    "KEY": "<512|0x0100|256> 3 {algorithm} {base64 1}",
    "L32": "{u 16} {ip4}",
    "L64 NID": "{u 16} {groups}",
    "LOC": "{degrees 90}<N|S> {degrees 180}<E|W> {metres}<| 20| 1m 9m| 30 1.99 5| 0.05m 90000000m 10.00m>",
    "LP": "{u 16} {host}",
    "MINFO RP TALINK": "{name} {name}",
    "NAPTR": '{u 16} {u 16} "U" "E2U+sip" "{expression}" .',
    "NSAP": "<0x|0X>{whole_hex 1 20}",
    "NSEC": "{name} {types}",
    "NSEC3": "1 <0|1> {iterations} <-|{whole_hex 1 12}> {hashed} {types}",
    "NSEC3PARAM": "1 0 {iterations} <-|{whole_hex 1 12}>",
    "NXT": "{name} <A NS 127|SOA SIG>",
    "PX": "{u 16} {name} {name}",
    "RKEY": "0 {u 8} {algorithm} {base64 1}",
    "RRSIG": "{type} {algorithm} <4|5|12> 86400 {time} {time} {u 16} {host} {base64 1}",
    "SINK": "{u 8} {u 8} {u 8} <|{base64 1}>",
    "SMIMEA TLSA": "{u 8} {u 8} 0 {hex 1 40}",
    "SOA": "{host} {host} {u 32} {ttl} {ttl} {ttl} {ttl}",
    "SRV": "{u 16} {u 16} {u 16} {name}",
    "SSHFP": "<1 1 {hex 20 20}|4 2 {hex 32 32}>",
    "TYPE65280": r"\# <0|3 ab cd ef|4 01020304>",
    "UID": r"\# 4 000003e8",
    "URI": '{u 16} {u 16} "<|https://example.com/x;y>"',
    "WKS": "{ip4} <6|tcp|TCP> <25 80|smtp 80|SMTP|53>",
    "X25": '<311061700956|"31106">',
    "ZONEMD": "2018031500 1 1 {hex 48 48}",
}
ALGORITHMS = ["RSASHA256", "ECDSAP256SHA256", "ecdsa256", "ED25519", "NSEC3RSASHA1", "PRIVATEOID"]
EXPRESSIONS = [r"/^\\+49(.*)$/sip:\\1@example.com/i", r"!(a|[[:digit:]]{1,3})?[^]/]!\\1\\!!"]
CHOICES = {
    "algorithm": [5, 6, 8, 13, *ALGORITHMS],
    "expression": ["", "!^.*$!sip:info@example.com!", *EXPRESSIONS],
    "host": ["ns1", "mail.example.net.", "a.b.c", "h-1.example."],
    "iterations": range(101),
    "key_flags": ["256", "257", "0", "0x0101", "ZONE", "ZONE|KSK", "host|SIG3"],
    "label": ["a", "ns1", "_dns", "MiXed", "x-y", "a\\.b", "\\065", "1", "*"],
    "metres": ["0", "-24", "100m", "12.5", "+5m", "-.05", "42849672.95m", "-100000.00m"],
    "of3": range(3),
    "time": ["20300322173103", "1900430263", "20991231235959", "0"],
    "ttl": ["3600", "1h", "2d12h", "1W", "30m10s", "0"],
    "type": ["A", "NS", "SOA", "MX", "AAAA", "RRSIG", "NSEC", "TYPE1234", "CAA", "TXT", "DNSKEY"],
}
DIGESTS = [("1", 20), ("SHA-1", 20), ("2", 32), ("SHA256", 32), ("4", 48), ("sha-384", 48)]
ESCAPED = ["\\;", '\\"', "\\\\", "\\200", "\\032", ";", " ", ",", "(", ")", "é", "="]


class Fields(random.Random):
    """Generates field values. Each field that is not a simple choice has its own method."""

    def fill(self, template: str) -> str:
        chosen = re.sub(r"<(.*?)>", lambda match: self.choice(match[1].split("|")), template)
        return re.sub(r"{(.*?)}", lambda match: str(self.field(*match[1].split())), chosen).strip()

    def field(self, name: str, *sizes: str) -> object:
        return self.choice(CHOICES[name]) if name in CHOICES else getattr(self, name)(*map(int, sizes))

    def u(self, bits: int) -> int:
        return self.choice([0, 1, (1 << bits) - 1, self.getrandbits(bits)])

    def name(self) -> str:
        labels = ".".join(self.choices(CHOICES["label"], k=self.randint(1, 4)))
        return self.choice([labels, labels + ".", labels + ".com.", ".", "@"])

    def ip4(self) -> str:
        return ".".join(map(str, self.randbytes(4)))

    def whole_hex(self, low: int, high: int) -> str:
        return self.randbytes(self.randint(low, high)).hex()

    def hex(self, low: int, high: int) -> str:
        text = self.whole_hex(low, high)
        return self.choice([text, text.upper(), f"{text[:4]} {text[4:]}"])

    def whole_base64(self, low: int) -> str:
        return base64.b64encode(self.randbytes(self.randint(low, 70))).decode()

    def base64(self, low: int) -> str:
        text = self.whole_base64(low)
        return self.choice([text, f"{text[:8]} {text[8:]}"])

    def text(self) -> str:
        if self.random() < 0.4:
            return self.choice(["x", "v=spf1", "a\\;b", 'k=\\"v\\"', "\\127", "12345"])
        return '"' + "".join(self.choices([*"abcXYZ0189-", *ESCAPED], k=self.randint(0, 40))) + '"'

    def types(self) -> str:
        return " ".join(self.sample(CHOICES["type"], self.randint(1, 6)))

    def digest(self) -> str:
        kind, length = self.choice(DIGESTS)
        return f"{kind} {self.hex(length, length)}"

    def degrees(self, limit: int) -> str:
        return f"{self.randrange(limit)} " + self.choice(["", "5 ", "59 59.999 ", "0 .5 ", "1 1. "])

    def groups(self) -> str:
        return ":".join(f"{self.getrandbits(16):x}" for _ in range(4))

    def eui(self, octets: int) -> str:
        return self.randbytes(octets).hex("-")

    def hashed(self) -> str:
        return base64.b32hexencode(self.randbytes(20)).decode()

    def service(self) -> str:
        parameters = [r'<alpn=h2,h3|alpn="h2"|alpn=h2 no-default-alpn|alpn="f\\\\oo\\,bar,h2">', "port=8443"]
        parameters += ["ipv4hint=192.0.2.1,192.0.2.2", "ech=AEX+DQBBPAAgACD0+w==", "ipv6hint=2001:db8::1"]
        parameters += ["key8", r'key10="\003abc"', r'key667<=hello|="hello\210qoo"|>']
        chosen = self.sample(parameters, self.randint(0, len(parameters)))
        if "port=8443" in chosen and self.random() < 0.5:
            chosen.insert(0, "mandatory=port" + "<|,key8>" * ("key8" in chosen))
        return self.fill(" ".join((str(self.randint(1, 65_535)), "{host}", *chosen)))


def generate(count: int, seed: int) -> list[tuple[str, str]]:
    """Return `count` pairs of type and RDATA text, cycling through all types."""
    fields = Fields(seed)
    kinds = [(name, data) for names, data in TYPES.items() for name in names.split()]
    return [(name, fields.fill(data)) for name, data in (kinds[at % len(kinds)] for at in range(count))]
