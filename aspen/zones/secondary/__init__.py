"""The side of a secondary: transfers of zones from other servers."""
