"""Calls of etcd's JSON gateway."""

import base64
import http.client
import json
import ssl

from support import PATIENCE_SECONDS, until


def b64(text):
    return base64.b64encode(text.encode()).decode()


def tls(authority, certificate=None):
    """The context of a client. A certificate's key is beside it, in NAME.key."""
    context = ssl.create_default_context(cafile=authority)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    if certificate:
        context.load_cert_chain(f"{certificate}.pem", f"{certificate}.key")
    return context


class Endpoint:
    def __init__(self, port, context=None, **headers):
        self.port, self.context = port, context
        self.headers = {name.replace("_", "-"): value for name, value in headers.items()}

    def open(self, method, path, body=None):
        if self.context:
            link = http.client.HTTPSConnection("127.0.0.1", self.port, timeout=PATIENCE_SECONDS, context=self.context)
        else:
            link = http.client.HTTPConnection("127.0.0.1", self.port, timeout=PATIENCE_SECONDS)
        link.request(method, path, body, self.headers)
        return link.getresponse()

    def page(self, path, method="GET"):
        with self.open(method, path) as response:
            return response.status, response.read().decode()

    def attempt(self, path, body):
        with self.open("POST", f"/v3/{path}", body if isinstance(body, str) else json.dumps(body)) as response:
            return response.status, json.loads(response.read())

    def call(self, path, **fields):
        status, body = self.attempt(path, fields)
        assert status == 200, f"{path}: {status} {body}"
        return body

    def refuses(self, status, cause, path, body):
        got, error = self.attempt(path, body)
        assert got == status and cause in error["message"], f"{path}: {got} {error}"

    def put(self, key, value):
        """Repeats the put while the group has no leader."""
        return until(f"a put at port {self.port}", lambda: self.call("kv/put", key=b64(key), value=b64(value)))

    def get(self, key):
        found = until(f"a get at port {self.port}", lambda: self.call("kv/range", key=b64(key))).get("kvs")
        return found and base64.b64decode(found[0]["value"]).decode()

    def members(self):
        return self.call("cluster/member/list", linearizable=True)["members"]

    def enable_users(self):
        """Turns authorization on, with the user root and the password `secret`."""
        self.call("auth/user/add", name="root", password="secret")
        self.call("auth/user/grant", user="root", role="root")
        self.call("auth/enable")
