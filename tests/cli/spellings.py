"""Lists the hints that the command line gives for other tools' commands and options."""

from aspen.cli.spellings import COMMAND_HINTS, OPTION_HINTS


def all_hints() -> list[str]:
    option_hints = [hint for hints in OPTION_HINTS.values() for hint in hints.values()]
    return [*COMMAND_HINTS.values(), *option_hints]
