"""Three members in this process. Faults are caused on the third, and observed from the first."""

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.error import HTTPError
from urllib.request import ProxyHandler, Request, build_opener

from prometheus_client.parser import text_string_to_metric_families

from aspen.node import Node, bootstrap_node
from tests.support.cli.runner import aspen
from tests.support.real_node import COOKIE, NodeThread, config_of, node_in_thread, settled, url_of
from tests.support.waiting import wait_until

# Nothing listens on the resolvers' ports, which goes unnoticed until a query is forwarded.
_DNS = {"workers": 0, "forward_for": ["127.0.0.0/8"], "resolvers": ["127.0.0.1:9", "127.0.0.1:19"]}
_SETTINGS = {"cookie": COOKIE, "check_local": True, "dns": _DNS}


class Scene:
    def __init__(self, folder: Path, thread: NodeThread) -> None:
        self.run = thread.run
        self.nodes = {1: thread.node}
        self.url = url_of(thread.node)
        self._folder = folder

    @property
    def victim(self) -> Node:
        return self.nodes[3]

    def start(self, node_id: int, quic_port: int = 0) -> Node:
        name = f"ns{node_id}"
        config = config_of(
            self._folder / name, node_id=node_id, node_name=name, quic_port=quic_port, **_SETTINGS
        )
        self.nodes[node_id] = self.run(bootstrap_node(config))
        return self.nodes[node_id]

    def add_learner(self, node: Node) -> None:
        self.run(
            self.nodes[1].control.add_learner(node.node_id, node.identity.endpoint_id, (node.quic_address,))
        )

    @contextmanager
    def without(self, *node_ids: int) -> Iterator[None]:
        for node_id in node_ids:
            self.run(self.nodes[node_id].shutdown())
        try:
            yield
        finally:
            for node_id in node_ids:
                self.start(node_id, self.nodes[node_id].quic_address[1])
            self.run(settled(*self.nodes.values()))

    def aspen(self, *arguments: str, code: int | None = 0) -> Any:
        return aspen(*arguments, "--addr", self.url, code=code)

    def request(self, method: str, path: str, body: object = None, token: str = "") -> tuple[int, str]:
        data = None if body is None else json.dumps(body).encode()
        headers = {"Content-Type": "application/json"} | ({"Aspen-Token": token} if token else {})
        try:
            response = build_opener(ProxyHandler({})).open(
                Request(self.url + path, data, headers, method=method)
            )
        except HTTPError as error:
            response = error
        with response:
            return response.status, response.read().decode()

    def problems(self, token: str = "") -> list[dict[str, Any]]:
        return json.loads(self.request("GET", "/v1/problems", token=token)[1])["problems"]

    def gauge(self, token: str = "") -> list[dict[str, str]]:
        lines = self.request("GET", "/metrics", token=token)[1].splitlines()
        text = "\n".join(line for line in lines if line.startswith("aspen_problem{"))
        return [sample.labels for family in text_string_to_metric_families(text) for sample in family.samples]

    def wait_for(self, *codes: str) -> list[dict[str, Any]]:
        """Wait until the cluster has exactly these problems, and return them."""
        found: list[dict[str, Any]] = []

        def are_listed() -> bool:
            found[:] = self.problems()
            return tuple(problem["code"] for problem in found) == codes

        wait_until(are_listed, f"the problems are {codes}")
        return found


@contextmanager
def three_members(folder: Path) -> Iterator[Scene]:
    with node_in_thread(folder / "ns1", node_name="ns1", **_SETTINGS) as thread:
        scene = Scene(folder, thread)
        try:
            for node_id in (2, 3):
                scene.add_learner(scene.start(node_id))
                scene.run(thread.node.control.promote(node_id))
            scene.run(settled(*scene.nodes.values()))
            yield scene
        finally:
            for node in reversed(scene.nodes.values()):
                scene.run(node.shutdown())
