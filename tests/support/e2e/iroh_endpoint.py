"""A real iroh endpoint for the tests, using the `iroh` package from PyPI with NAT relays disabled.

    python iroh_endpoint.py serve <key file>       accept and answer one connection
    python iroh_endpoint.py connect <endpoint id>  connect by endpoint ID and send a message

It prints one JSON document per line. `js/iroh_endpoint.mjs` is the equivalent for the npm package.
"""

import asyncio
import json
import sys
from pathlib import Path
from typing import Any

import iroh

ALPN = b"aspen-e2e/1"
BIND = "127.0.0.1:0"
SIZE_LIMIT = 1_000
CONNECT_S = 20


def report(**fields: Any) -> None:
    print(json.dumps(fields), flush=True)


def read_key(key_file: str) -> bytes:
    return bytes.fromhex(Path(key_file).read_text())


def options(secret_key: bytes | None = None) -> iroh.EndpointOptions:
    """Return iroh's default options, which include DNS discovery, with NAT relays disabled."""
    return iroh.EndpointOptions(
        preset=iroh.preset_n0_disable_relay(), bind_addr=BIND, secret_key=secret_key, alpns=[ALPN]
    )


async def serve(key_file: str) -> None:
    endpoint = await iroh.Endpoint.bind(options(read_key(key_file)))
    bound = next(address for address in endpoint.bound_sockets() if address.startswith("127."))
    report(id=str(endpoint.id()), bound=bound)
    incoming = await endpoint.accept_next()
    connection = await (await incoming.accept()).connect()
    stream = await connection.accept_bi()
    message = await stream.recv().read_to_end(SIZE_LIMIT)
    await stream.send().write_all(b"heard: " + message)
    await stream.send().finish()
    report(heard=message.decode(), remote=str(connection.remote_id()))
    await connection.closed()
    await endpoint.close()


async def connect(endpoint_id: str) -> None:
    endpoint = await iroh.Endpoint.bind(options())
    # No addresses, only the ID.
    address = iroh.EndpointAddr(iroh.EndpointId.from_string(endpoint_id), None, [])
    try:
        connection = await asyncio.wait_for(endpoint.connect(address, ALPN), CONNECT_S)
    except iroh.IrohError as error:
        report(error=error.message())
    else:
        stream = await connection.open_bi()
        await stream.send().write_all(b"by id alone")
        await stream.send().finish()
        answer = await stream.recv().read_to_end(SIZE_LIMIT)
        paths = [path.remote_addr for path in connection.paths()]
        report(id=str(endpoint.id()), remote=str(connection.remote_id()), answer=answer.decode(), paths=paths)
        connection.close(0, b"done")
    await endpoint.close()


async def main(role: str, argument: str) -> None:
    iroh.iroh_ffi.uniffi_set_event_loop(asyncio.get_running_loop())
    await {"serve": serve, "connect": connect}[role](argument)


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2]))
