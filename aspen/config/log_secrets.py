"""Keeps the secrets of a configuration out of the log."""

from aspen.base.telemetry.logs import register_secrets
from aspen.config.cluster import ClusterBootstrapConfig
from aspen.config.values import SECRET_SETTINGS, settings


def register_configured_secrets(config: ClusterBootstrapConfig) -> None:
    for path, value, _default in settings(config):
        if path in SECRET_SETTINGS and value is not None:
            register_secrets([value] if isinstance(value, str) else value)
