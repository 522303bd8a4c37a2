#!/usr/bin/env python3
"""An installed program runs a cluster with TLS outside the checkout. Usage: installed.py PROGRAM BASE-PORT VERSION"""

import sys

from fleet import as_operator, form
from json_calls import Endpoint
from support import PROGRAM, REPOSITORY, main, run


def test() -> None:
    assert not PROGRAM.is_relative_to(REPOSITORY), f"{PROGRAM} is in the checkout"
    version = run(PROGRAM, "--version").strip()
    assert version.split()[1] == sys.argv[3], version
    nodes = form(3)
    nodes[0].ask("group", "create", "orders")
    first, second, third = (Endpoint(node.port, as_operator(), multiraft_group="orders") for node in nodes)
    first.put("before", "1")
    nodes[0].stop()
    second.put("meanwhile", "2")
    nodes[0].start()
    assert (third.get("before"), first.get("meanwhile")) == ("1", "2")
    status, console = first.page("/")
    assert status == 200 and "<html" in console, console
    print(f"{PROGRAM} runs a cluster: {version}")


if __name__ == "__main__":
    main(test)
