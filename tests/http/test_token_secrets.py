"""Tokens with a supplied secret, and changes to tokens."""

import base64
import random
import string

import pytest
import structlog

from aspen.base.token_secrets import parse_secret
from aspen.client import NodeClient
from aspen.errors import ClientError, ClientNotFound, InputError
from aspen.state.settings import SettingDelete

SECRET = random.Random(1).randbytes(32).hex()
OTHER = base64.b64encode(random.Random(2).randbytes(32)).decode()


@pytest.mark.parametrize(
    "weak",
    [
        SECRET[:31],
        SECRET * 3,
        SECRET[:12] * 4,
        f"another-name.{SECRET}",
        f"{SECRET} {SECRET[:9]}",
        "0123456789abcdef" * 4,
        string.ascii_letters + string.digits,
        "please-change-this-secret-before-production-1",
        "correcthorsebatterystaplecorrect2027",
    ],
)
def test_weak_secret_is_refused_without_being_quoted(weak):
    with pytest.raises(InputError, match="openssl rand") as raised:
        parse_secret("ci", weak)
    assert weak[:12] not in str(raised.value)


def test_random_secrets_are_accepted():
    generator = random.Random(0)
    for _ in range(2_000):
        data = generator.randbytes(24)
        for secret in (data[:16].hex(), base64.urlsafe_b64encode(data).decode()):
            assert parse_secret("ci", f"ci.{secret}\n") == secret


async def test_life_of_a_token(empty_node):
    async def own(secret):
        return await empty_node.send("GET", "/v1/tokens/self", Authorization=f"Bearer ci.{secret}")

    assert (await own(SECRET)).json["admin"], "so far, a bearer token of this format is someone else's"
    async with NodeClient(empty_node.url) as client:
        with structlog.testing.capture_logs() as logs:
            rights = {"write": ["zone:a"], "only": ["a TXT"]}
            created = await client.token_put("ci", {**rights, "secret": SECRET, "expires_in_s": 600})
            assert (await own(SECRET)).json == created
            await client.token_change("ci", {"read": ["cluster"]})
            assert (await own(SECRET)).json == created | {"read": ["cluster"]}
            await client.token_change("ci", {"secret": f"ci.{OTHER}"})
            assert [await client.token_verify("ci", each) for each in (SECRET, OTHER)] == [False, True]
            assert [(await own(each)).status for each in (SECRET, OTHER)] == [403, 200]
            await client.token_change("ci", {"expires_s": 1})
            assert (await own(OTHER)).status == 403
            await client.token_delete("ci")
            assert (await own(OTHER)).status == 403, "a revoked token must not become local access"
        with pytest.raises(ClientNotFound):
            await client.token_change("ci", {})
    traces = repr((logs, empty_node.commands, await empty_node.get_json("/v1/audit")))
    assert "secret: replaced" in traces
    assert SECRET not in traces
    assert OTHER not in traces


async def test_refusals(nodes):
    node = await nodes.start(admin_token=OTHER)
    async with NodeClient(node.url, token=OTHER) as client:
        await client.token_put("ci", {"read": ["cluster"], "secret": SECRET})
        for name, fields, reason in (
            ("ci", {"secret": SECRET[::-1]}, "already exists"),
            ("new", {"secret": SECRET}, "token ci has the same secret"),
            ("new", {"secret": OTHER}, "the admin token has the same secret"),
            ("new", {"secret": ""}, "32 to 128 characters"),
            ("new", {"expires_s": 2**62}, "must expire within"),
            ("new", {"expires_s": 1, "expires_in_s": 1}, "exclude each other"),
        ):
            with pytest.raises(ClientError, match=reason):
                await client.token_put(name, {"read": ["cluster"], **fields})

        async def revoke_first(command):
            await node.propose(SettingDelete("token/ci"))
            return await node.propose(command)

        node.instead = revoke_first
        with pytest.raises(ClientNotFound):
            await client.token_change("ci", {"read": ["packets"]})
        assert await client.tokens() == []
