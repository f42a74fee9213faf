"""The model-based test of all zone features together. `walk.py` describes how it works."""

import pytest

pytest.register_assert_rewrite(f"{__name__}.walk", f"{__name__}.dns_checks")
