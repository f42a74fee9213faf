"""Benchmarks beside peers. `python -m bench` runs them in turn, and `python -m bench.relay` runs one.
`bench.endpoints` takes ten minutes, so it runs only if it is named.

Every figure is one line: `bench: <name> aspen=<x> peer=<y> (<peer>) ratio=<x/y>`. Our rounds and the
peer's are interleaved, so that noise affects both alike, and the figures are medians. `bench.size` and
`bench.storm` print `failed` in place of a figure that they couldn't measure, and continue.
"""
