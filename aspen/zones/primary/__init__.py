"""Changes of authored zones: by authors, import and UPDATE; transfers and NOTIFY."""
