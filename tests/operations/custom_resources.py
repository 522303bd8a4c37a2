"""Definitions without a schema, for the resources of operators that the tests do not run."""

import json


def definitions(api_version, *kinds, scope="Namespaced"):
    """The input for `kubectl create`."""
    group, version = api_version.split("/")
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    versions = [{"name": version, "served": True, "storage": True, "schema": schema}]
    text = ""
    for kind in kinds:
        plural = f"{kind.lower()}s"
        definition = {
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": f"{plural}.{group}"},
            "spec": {"group": group, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": versions},
        }
        text += json.dumps(definition) + "\n"
    return text
