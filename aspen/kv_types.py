"""An alias for programs written for earlier versions. New code imports `aspen.operations.kv_types`."""

from aspen.operations.kv_types import *  # noqa: F403
