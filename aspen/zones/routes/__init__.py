"""Routes of authored zones and their TSIG keys."""
