"""A real API server, which stores its objects as a tenant of Kamaji does."""

import json
import os
import ssl
import sys
from pathlib import Path

from fleet import SecureNode
from json_calls import Endpoint
from network import OWN_ADDRESS
from support import PROGRAM, attempt, run, spawn, until

KUBECONFIG = """{apiVersion: v1, kind: Config, current-context: it, users: [{name: it, user: {token: secret}}],
    clusters: [{name: it, cluster: {server: 'https://127.0.0.1:6443', insecure-skip-tls-verify: true}}],
    contexts: [{name: it, context: {cluster: it, user: it}}]}"""
SELF_SIGNED = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
SELF_SIGNED.check_hostname, SELF_SIGNED.verify_mode = False, ssl.CERT_NONE


def api(method, path, body=None):
    """Returns None for an object that does not exist."""
    server = Endpoint(6443, SELF_SIGNED, Authorization="Bearer secret", Content_Type="application/json")
    with server.open(method, path, body and json.dumps(body)) as response:
        text = response.read()
    assert response.status < 300 or response.status == 404, f"{method} {path}: {text}"
    return json.loads(text) if response.status < 300 else None


def core(namespace, *path):
    return "/".join(("/api/v1/namespaces", namespace, *path))


def etcd_clients(*words, **options):
    return run(sys.argv[4], *words, **options)


class ControlPlane:
    def __init__(self):
        run(PROGRAM, "certs", "init")
        run(PROGRAM, "certs", "client", "--name", "multiraft-operator")
        run(PROGRAM, "backup", "keygen", "store.key")
        Path("bucket").mkdir()
        self.bucket = [f"--backup-url=file://{Path('bucket').resolve()}", "--backup-key-file=store.key"]
        self.store = SecureNode(1, *self.bucket).start()
        self.store.ask("cluster", "init", "--voters", 1)
        self.store.ask("group", "create", "host", "--retention", "5m")
        self.issue_credentials()
        self.start_api_server()

    def issue_credentials(self):
        Path("host").write_text(self.store.ask("group", "credentials", "host", "--format", "kamaji", "--out", "-", "--json"))
        etcd_clients("kamaji-sign", "host")

    def start_api_server(self):
        Path("tokens").write_text("secret,admin,admin,system:masters")
        Path("kubeconfig").write_text(KUBECONFIG)
        os.environ |= {"KUBECONFIG": os.path.abspath("kubeconfig"), "HOME": os.getcwd()}
        run("openssl", "genrsa", "-out", "accounts.key")
        server = f"""kube-apiserver --etcd-servers=https://{self.store.api} --etcd-prefix=/host --etcd-compaction-interval=0
            --etcd-cafile=host.ca --etcd-certfile=host.crt --etcd-keyfile=host.key
            --advertise-address={OWN_ADDRESS} --cert-dir=apiserver
            --token-auth-file=tokens --service-cluster-ip-range=10.0.0.0/24 --service-account-issuer=https://it
            --service-account-key-file=accounts.key --service-account-signing-key-file=accounts.key"""
        self.server = spawn("apiserver", *server.split())
        until("the API server is ready", lambda: Endpoint(6443, SELF_SIGNED, Authorization="Bearer secret").page("/readyz") == (200, "ok"))

    def outlive_rotation_and_restore(self):
        """The API server reads its certificate anew for each connection."""
        maps = core("default", "configmaps")

        def create(name):
            return until(name, lambda: api("GET", f"{maps}/{name}") or api("POST", maps, {"metadata": {"name": name}}))

        def cached():
            return {each["metadata"]["name"] for each in api("GET", f"{maps}?resourceVersion=0")["items"]}

        Path("former").write_text(Path("host.crt").read_text() + Path("host.key").read_text())
        former = [PROGRAM, *f"kv put key value --endpoint {self.store.api} --cacert host.ca --cert former --key former".split()]
        self.issue_credentials()
        run(*former)
        self.store.ask("group", "credentials", "host", "--revoke-older")
        revision = create("kept")["metadata"]["resourceVersion"]
        create("undone")
        self.store.ask("group", "restore", "host", *self.bucket, "--revision", revision, "--replace", "--confirm", "host")
        create("later")
        until("the API server's cache has the restored state", lambda: cached() == {"kept", "later"})
        assert self.server.poll() is None and attempt(*former).returncode != 0
