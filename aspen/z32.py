"""An alias for programs written for earlier versions. New code imports `aspen.base.z32`."""

from aspen.base.z32 import *  # noqa: F403
