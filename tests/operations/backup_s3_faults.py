#!/usr/bin/env python3
"""A node ships to SeaweedFS through a proxy that gives the unusual responses of other S3 servers."""

import http.client
import os
import re
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from backup_s3 import PORTS, s3, start_seaweedfs, use_only_this_server
from bucket import CONFIG, backup, configure
from json_calls import Endpoint
from support import BASE_PORT, PROGRAM, Node, attempt, cleanup, main, need, until

PROXY_PORT, TOKEN = BASE_PORT + 130, "dummy-session-token"


class Proxy(BaseHTTPRequestHandler):
    """`fault` gets a request's method and path. It returns None, or the status and the body of an error."""

    protocol_version = "HTTP/1.1"
    fault, range_status = staticmethod(lambda method, path: None), 206

    def relay(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        if error := Proxy.fault(self.command, self.path):
            status, headers, content = error[0], [("content-length", len(error[1]))], error[1].encode()
        else:
            server = http.client.HTTPConnection("127.0.0.1", PORTS["s3"])
            server.request(self.command, self.path, body, dict(self.headers))
            with server.getresponse() as response:
                status, headers, content = response.status, response.getheaders(), response.read()
            server.close()
            if self.command != "HEAD":
                headers = [pair for pair in headers if pair[0].lower() not in ("content-length", "transfer-encoding")]
                headers.append(("content-length", len(content)))
        self.send_response_only(Proxy.range_status if status == 206 else status)
        for name, value in headers:
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(content)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = relay


def error(status, code, details=""):
    return status, f"<Error><Code>{code}</Code><Message>The proxy refuses this.</Message>{details}</Error>"


def restores(node, key):
    """A key that is written now reaches a backup that can be read."""
    Endpoint(node.port, multiraft_group="orders").put(key, "value")
    until("the backup is complete", lambda: node.ask("backup", "now"))
    node.ask("group", "restore", "orders", "--as", key, CONFIG)
    assert Endpoint(node.port, multiraft_group=key).get(key) == "value"
    node.ask("group", "delete", key, "--confirm", key, "--now")


def unreadable_bucket(node):
    Proxy.fault = lambda method, path: method == "GET" and "list-type" not in path and error(403, "AccessDenied")
    node.start().ask("cluster", "init")
    node.ask("group", "create", "orders", "--voters=1")
    Endpoint(node.port, multiraft_group="orders").put("first", "value")
    until("top names the fault", lambda: "no backup could be restored" in " ".join(node.ask("top").split()))


def ranges_with_status_200(node):
    Proxy.fault, Proxy.range_status = lambda method, path: None, 200
    restores(node, "ranges")
    Proxy.range_status = 206


def archived_objects(node):
    """A lifecycle rule archives all objects while the node is stopped."""
    node.stop()
    archived = {f"/backups/{key}" for key in re.findall(r"<Key>([^<]*)", s3("GET", ""))}

    def refuse(method, path):
        if method == "PUT":
            archived.discard(path)
        return method == "GET" and path in archived and error(403, "InvalidObjectState")

    Proxy.fault = refuse
    restores(node.start(), "archived")
    Proxy.fault = lambda method, path: None
    assert backup("verify")


def expired_token(node):
    node.stop()
    os.environ["AWS_SESSION_TOKEN"] = TOKEN
    Proxy.fault = lambda method, path: error(400, "ExpiredToken", f"<Token-0>{TOKEN}</Token-0>")
    Endpoint(node.start().port, multiraft_group="orders").put("expired", "value")
    until("top names the fault", lambda: "ExpiredToken" in node.ask("top"))
    listed = attempt(PROGRAM, "backup", "list", CONFIG)
    assert "ExpiredToken" in listed.stderr
    assert TOKEN not in node.ask("top") + node.log.read_text() + listed.stderr


def test():
    need("weed", "curl")
    use_only_this_server()
    start_seaweedfs()
    proxy = cleanup.enter_context(ThreadingHTTPServer(("127.0.0.1", PROXY_PORT), Proxy))
    threading.Thread(target=proxy.serve_forever, daemon=True).start()
    cleanup.callback(proxy.shutdown)
    os.environ["AWS_ENDPOINT"] = f"http://127.0.0.1:{PROXY_PORT}"
    configure("s3://backups/prefix")
    node = Node(1, CONFIG, "--backup-interval=1s")
    for case in (unreadable_bucket, ranges_with_status_200, archived_objects, expired_token):
        case(node)


if __name__ == "__main__":
    main(test)
