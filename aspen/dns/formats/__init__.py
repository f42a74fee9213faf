"""Reads the files and text that users import.

- `zone_reader` parses zone files, and `generate` expands their `$GENERATE` directives.
- `pasted_text` reads the same syntax with the lenient rules of the command line.
- `cloudflare`, `route53`, `tinydns` and `windows` each know what one other program writes. The zone file
  parser reaches them only through `dialects`.
"""
