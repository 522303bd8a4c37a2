#!/usr/bin/env python3
"""Runs the commands of docs/operations/kubernetes.md in a disposable Kubernetes cluster, under a checked load.

The cluster needs four machines for pods, a default storage class and both images. It must have neither cert-manager nor the
Prometheus operator. The test drains and disconnects machines. A failure leaves all objects in place, until the stage `clean`.
"""

import argparse
import os
import sys
import time
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path.append(str(HERE.parents[1] / "operations"))


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", type=Path, help="the program of --image")
    parser.add_argument("base_port", type=int, help="the first of 199 free ports")
    parser.add_argument("stages", nargs="*", default=[], help="functions of stages.py; the default is all, in their order")
    parser.add_argument("--context", required=True, help="the cluster's context in the kubeconfig")
    parser.add_argument("--image", required=True, help="the image of this checkout")
    parser.add_argument("--previous-image", required=True, help="the image of the previous release")
    parser.add_argument("--disconnect", required=True, help="a command that silences the machine whose name is appended")
    parser.add_argument("--connect", required=True, help="a command that brings that machine back")
    parser.add_argument("--own-address", required=True, help="an address of this host that pods reach, for the S3 server")
    parser.add_argument("--directory", required=True, type=Path, help="keeps the files that later stages need")
    arguments = parser.parse_args()
    if not arguments.context:
        parser.error("--context is empty")
    return arguments


def main():
    arguments = parse_arguments()
    # These modules read the command line when they are imported.
    import release
    from stages import STAGES
    from support import cleanup, need

    need("curl", "git", "go", "helm", "kubectl", "openssl", "weed")
    if unknown := set(arguments.stages) - set(STAGES):
        sys.exit(f"no such stage: {', '.join(unknown)}; the stages are {', '.join(STAGES)}")
    arguments.directory.mkdir(mode=0o700, exist_ok=True)
    release.select(arguments.context, arguments.directory.resolve())
    os.environ["IMAGE"] = arguments.image
    for name in arguments.stages or STAGES:
        print(f"{name}:", flush=True)
        began = time.monotonic()
        try:
            with cleanup:
                STAGES[name](arguments)
        except Exception:
            release.print_state()
            raise
        print(f"    passed in {time.monotonic() - began:.0f} s", flush=True)


if __name__ == "__main__":
    main()
