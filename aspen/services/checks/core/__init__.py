"""The sans-IO core of health-checked addresses: validation, a voter's verdicts and the leader's decision."""
