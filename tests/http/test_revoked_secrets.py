"""The list of revoked secrets."""

import base64
import hashlib
import random

import pytest

from aspen.client import NodeClient
from aspen.errors import ClientError
from tests.support.real_node import set_limit

ADMIN = "a" * 32
SECRETS = [base64.b64encode(random.Random(seed).randbytes(32)).decode() for seed in range(4)]
POWERDNS_KEYS = "/api/v1/servers/localhost/tsigkeys"


@pytest.fixture
async def client(empty_node):
    async with NodeClient(empty_node.url) as connected:
        yield connected


async def revoked(client, kind):
    return [await client.is_revoked(kind, "any", secret) for secret in SECRETS]


async def test_only_the_latest_are_kept_and_none_is_refused(client, monkeypatch):
    set_limit(monkeypatch, "REVOKED_SECRETS_KEPT", 2)
    for number in (0, 1, 0, 2):
        await client.token_put("ci", {"read": ["cluster"], "secret": SECRETS[number]})
        await client.token_delete("ci")
    assert await revoked(client, "token") == [True, False, True, False]
    assert [await client.is_revoked("token", name) for name in ("ci", "other")] == [True, False]


async def test_only_a_change_of_the_secret_revokes_it(client):
    generated = (await client.token_put("ci", {"read": ["cluster"]}))["token"]
    await client.token_change("ci", {"read": ["packets"]})
    assert not await client.is_revoked("token", "ci", generated)
    await client.token_change("ci", {"secret": SECRETS[0]})
    assert await client.is_revoked("token", "ci", generated)
    for secret in (SECRETS[0], SECRETS[1], SECRETS[1]):
        await client.tsig_key_put("k", "hmac-sha256", secret, replace=True)
    assert await revoked(client, "tsig-key") == [True, False, False, False]


async def test_keys_of_the_powerdns_api(empty_node, client):
    async def send(method, path, body=None):
        assert (await empty_node.send(method, POWERDNS_KEYS + path, body)).status < 300

    await send("POST", "", {"name": "k", "algorithm": "hmac-sha256", "key": SECRETS[0]})
    await send("PUT", "/k.", {"name": "renamed"})
    assert not any(await revoked(client, "tsig-key"))
    await send("PUT", "/renamed.", {"key": SECRETS[1]})
    await send("DELETE", "/renamed.")
    assert await revoked(client, "tsig-key") == [True, True, False, False]


async def test_the_list_does_not_help_to_guess_a_secret(nodes):
    node = await nodes.start(admin_token=ADMIN)
    short, long = b"password", random.Random(0).randbytes(100)
    async with NodeClient(node.url, token=ADMIN) as client:
        for name, secret in {"short": short, "long": long}.items():
            text = base64.b64encode(secret).decode()
            await client.tsig_key_put(name, "hmac-sha256", text, allow_short_secret=True)
            await client.tsig_key_delete(name)
            assert await client.is_revoked("tsig-key", name, text) == (secret is long)
        # HMAC accepts this hash in place of the key.
        assert hashlib.sha256(long).hexdigest() not in repr(node.commands)
        assert "revoked-secret" not in repr(await client.audit())
        limited = await client.token_put("ci", {"write": ["zone:*", "cluster"]})
    async with NodeClient(node.url, token=limited["token"]) as client:
        with pytest.raises(ClientError) as raised:
            await client.is_revoked("token", "ci")
        assert raised.value.code == "no_right"
