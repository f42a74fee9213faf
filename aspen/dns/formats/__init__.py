"""Reads the files and text that users import.

- `zone_reader` parses zone files, and `generate` expands their `$GENERATE` directives.
- `pasted_text` reads the same syntax with the lenient rules of the command line.
- `cloudflare`, `route53`, `technitium`, `tinydns` and `windows` each know what one other program writes. The
  zone file parser reaches them only through `dialects`.
- `hosts`, `route53_json` and `table` each read a format that isn't a zone file, and yield `rows`. `detection`
  chooses the reader, and `conversion` turns its rows into records.
"""
