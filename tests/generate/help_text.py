"""Reads the program's `--help`."""

import re
from dataclasses import dataclass

from markdown_page import code_list, escape
from support import PROGRAM, run

# A heading of the help, and the indented lines below it.
SECTION = re.compile(r"^(\w[\w ]*):\n((?:(?:  .*)?\n)*)", re.MULTILINE)
# A flag or an argument, and its description: the rest of the line, or the indented paragraphs below it.
OPTION = re.compile(r"^ {2,6}([-<\[].*?)((?:  .*)?\n(?: {10}.*\n|\n)*)", re.MULTILINE)
# The sentences beyond an option's summary that the pages keep: defaults, bounds, the meaning of zero, and warnings.
KEPT = ("The default is ", "The minimum ", "The maximum ", "0 ", "0s ", "Use it only ")


@dataclass(frozen=True)
class Option:
    """A flag or a positional argument. Its description is Markdown."""

    # Such as `--group <GROUP>` or `<KEY>`.
    spelling: str
    description: str
    default: str | None
    variable: str | None

    @property
    def name(self) -> str:
        return re.search(r"--[\w-]+|[<\[]\S+", self.spelling)[0]

    @property
    def default_cell(self) -> str:
        return "" if self.default is None else f"`{self.default}`"


def output(*arguments: str) -> str:
    """Runs the program without the caller's environment, whose settings would appear in the output. No line is wrapped."""
    return run(PROGRAM, *arguments, env={"COLUMNS": "10000"})


def prose(text: str) -> str:
    """Turns a help text into Markdown. The help drops the full stop of a lone sentence."""
    return escape(text).rstrip(".") + "."


def sections(help_text: str) -> dict[str, str]:
    """The text under each heading. The examples are left out, because their continued lines look like flags."""
    return {heading: text for heading, text in SECTION.findall(help_text) if not heading.startswith("Example")}


def options(section: str) -> list[Option]:
    """The options in a section of the help, apart from `--help`."""
    found = [option(spelling, paragraphs) for spelling, paragraphs in OPTION.findall(section)]
    return [option for option in found if option.name != "--help"]


def option(spelling: str, paragraphs: str) -> Option:
    notes = dict(re.findall(r"\[(env|default): (.*?)=?\](?=\s|$)", paragraphs))
    text = " ".join(re.split(r"\[(?:env|default|alias|aliases|possible values): |Possible values:", paragraphs)[0].split())
    if not text:
        raise ValueError(f"the help does not describe {spelling}")
    summary, *details = re.split(r"(?<=\.) ", text)
    description = prose(" ".join([summary, *(sentence for sentence in details if sentence.startswith(KEPT))]))
    listed = "".join(re.findall(r"\[possible values: (.*?)\]", paragraphs))
    choices = re.findall(r"^ +- ([\w-]+)", paragraphs, re.MULTILINE) or re.findall(r"[\w-]+", listed)
    if choices and set(choices) != {"true", "false"}:
        description += f" Values: {code_list(choices)}."
    return Option(spelling, description, notes.get("default"), notes.get("env"))
