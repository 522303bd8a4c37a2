"""docs/settings.md, from the program's `serve --help` and `config print`."""

from help_text import Option, options, output, sections
from markdown_page import table, title

HEAD = title("Settings", "the flags' doc comments") + """\
Each setting of `multiraft serve` is a flag, a field of the configuration file, and an environment variable: `--api-port`,
`api-port` and `MULTIRAFT_API_PORT`. [Configuration](configuration.md) describes the sources and reloading.
The tables have summaries, and `multiraft serve --help` has the full descriptions. SIGHUP reloads the settings with a †.
"""


def row(flag: Option, reloaded: set[str]) -> list[str]:
    if flag.variable != "MULTIRAFT_" + flag.name.removeprefix("--").upper().replace("-", "_"):
        raise ValueError(f"the variable of {flag.name} does not follow the rule at the top of the page")
    return [f"`{flag.spelling}`{'†' if flag.name in reloaded else ''}", flag.default_cell, flag.description]


def render() -> str:
    printed = output("config", "print", "--node", "1").splitlines()[1:]
    settings = {"--" + line.removeprefix("# ").split()[0]: line for line in printed}
    reloaded = {name for name, line in settings.items() if line.endswith("*")}
    page, listed = HEAD, set()
    for heading, section in sections(output("serve", "--help")).items():
        if flags := options(section):
            page += f"\n## {heading}\n\n" + table(["Setting", "Default", "Description"], [row(flag, reloaded) for flag in flags])
            listed |= {flag.name for flag in flags}
    if missing := settings.keys() - listed:
        raise ValueError(f"`serve --help` lacks these settings: {sorted(missing)}")
    return page
