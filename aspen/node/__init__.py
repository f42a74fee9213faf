"""Assembles the subsystems into a running node. Start one with `bootstrap_node`."""

from aspen.node.node import Node as Node
from aspen.node.node import bootstrap_node as bootstrap_node
from aspen.node.peering import PROTOCOL_VERSION as PROTOCOL_VERSION
