"""docs/commands.md, from the `--help` of the program and of each subcommand that a help lists."""

import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from help_text import Option, options, output, prose, sections
from markdown_page import table, title
from support import PROGRAM, anchor

HEAD = title("Commands", "the doc comments of the subcommands and flags") + """\
This page has the summary of each subcommand and flag. `multiraft SUBCOMMAND --help` adds details and examples.
[The command line](command-line.md) has the exit codes and the rules that the subcommands share.
A flag with `[=<BOOL>]` is a switch, whose value is optional.
"""
# The subcommands whose flags another page describes, with the text that replaces those flags.
ELSEWHERE = {
    "serve": "[Settings](settings.md) lists the flags.",
    "config print": "The flags are the [settings](settings.md) of `serve`.",
    "etcd": "[In place of etcd](drop-in.md) describes the flags.",
}
# The sections of the help that are described once for all subcommands, with the heading of that description.
SHARED = {"Connection": "Connection flags", "Backup": "Bucket flags"}
# A table of more rows than this is not repeated for a second subcommand.
MOST_REPEATED_ROWS = 5

type Options = tuple[Option, ...]


@dataclass(frozen=True)
class Command:
    # The words after `multiraft`.
    name: str
    summary: str
    usage: str
    has_subcommands: bool
    # The options under each heading of the help.
    sections: dict[str, Options]

    @property
    def link(self) -> str:
        return f"[`{self.name}`](#{anchor(self.name)})"

    @property
    def is_top_level(self) -> bool:
        return " " not in self.name


def subcommands(words: list[str], help_text: str) -> Iterator[Command]:
    """All subcommands below this help, each before its own subcommands."""
    for name, summary in re.findall(r"^  (\S+) +(.*)", sections(help_text).get("Commands", ""), re.MULTILINE):
        if name == "help":
            continue
        path = [*words, name]
        text = output(*path, "--help")
        # The usage begins with the name of the program's file, except that of `etcd`.
        usage = re.search(r"^Usage: (.*)", text, re.MULTILINE)[1].removeprefix(f"{PROGRAM.name} ")
        parts = {} if " ".join(path) in ELSEWHERE else sections(text)
        found = {heading: tuple(options(part)) for heading, part in parts.items()}
        yield Command(" ".join(path), prose(summary), f"multiraft {usage}", "Commands" in parts, found)
        yield from subcommands(path, text)


def option_table(rows: Options) -> str:
    def row(option: Option) -> list[str]:
        variable = f" Variable: `{option.variable}`." if option.variable else ""
        return [f"`{option.spelling}`", option.default_cell, option.description + variable]

    return table(["Argument or flag", "Default", "Description"], map(row, rows))


def overview(commands: list[Command]) -> str:
    return table(["Subcommand", "Summary"], ([command.link, command.summary] for command in commands))


def most_common(commands: list[Command], heading: str) -> Options:
    """The form of a section that the most subcommands have."""
    return Counter(command.sections[heading] for command in commands if heading in command.sections).most_common(1)[0][0]


def flags(command: Command, shared: dict[str, Options], first_users: dict[Options, Command]) -> list[str]:
    """The paragraphs about a subcommand's options. `first_users` collects the subcommand at which each table stands."""
    if command.name in ELSEWHERE:
        return [ELSEWHERE[command.name] + "\n"]
    taken = [heading for heading, rows in command.sections.items() if shared.get(heading) == rows]
    own = tuple(option for heading, rows in command.sections.items() if heading not in taken for option in rows)
    paragraphs = []
    if len(own) > MOST_REPEATED_ROWS and first_users.setdefault(own, command) is not command:
        paragraphs.append(f"The flags are those of {first_users[own].link}.\n")
    elif own:
        paragraphs.append(option_table(own))
    if links := [f"the [{SHARED[heading].lower()}](#{anchor(SHARED[heading])})" for heading in taken]:
        paragraphs.append(f"The subcommand {'also ' if own else ''}takes {' and '.join(links)}.\n")
    return paragraphs


def render() -> str:
    commands = list(subcommands([], output("--help")))
    shared = {heading: most_common(commands, heading) for heading in SHARED}
    first_users: dict[Options, Command] = {}
    parts = [HEAD, overview([command for command in commands if command.is_top_level])]
    for heading, rows in shared.items():
        parts += [f"## {SHARED[heading]}\n", option_table(rows)]
    for command in commands:
        parts += [f"{'##' if command.is_top_level else '###'} {command.name}\n", command.summary + "\n"]
        if command.has_subcommands:
            parts.append(overview([child for child in commands if child.name.rpartition(" ")[0] == command.name]))
        else:
            parts.append(f"```text\n{command.usage}\n```\n")
        parts += flags(command, shared, first_users)
    return "\n".join(parts)
