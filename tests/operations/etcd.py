"""Unary calls of etcd's API: the command line has no verbs for leases and users, and a process for each put is no load.

A message is a list of (field number, value). A value is a number, a string, bytes or a message.
"""

import socket

from support import PATIENCE_SECONDS

DATA, HEADERS, RESET, SETTINGS = 0, 1, 3, 4
END_STREAM, END_HEADERS = 1, 4


def varint(number):
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + varint(number >> 7)


def encode(message):
    out = b""
    for field, value in message:
        if isinstance(value, int):
            out += varint(field << 3) + varint(value)
        else:
            value = encode(value) if isinstance(value, list) else value.encode() if isinstance(value, str) else value
            out += varint(field << 3 | 2) + varint(len(value)) + value
    return out


def decode(data):
    """Returns the values of each field. Inner messages stay bytes."""
    stream, fields = iter(data), {}

    def number(first):
        return first if first < 128 else first & 127 | number(next(stream)) << 7

    for first in stream:
        tag, value = number(first), number(next(stream))
        fields.setdefault(tag >> 3, []).append(bytes(next(stream) for _ in range(value)) if tag & 7 == 2 else value)
    return fields


def frame(kind, flags, stream, payload):
    return len(payload).to_bytes(3, "big") + bytes([kind, flags]) + stream.to_bytes(4, "big") + payload


def call(node, group, method, *message, **metadata):
    """Request and answer must each fit one frame of HTTP/2. A call that ends without a message raises OSError."""
    path = f"/{method}" if "." in method else f"/etcdserverpb.{method}"
    headers = {":method": "POST", ":scheme": "http", ":authority": node.api, ":path": path}
    headers |= {"content-type": "application/grpc", "multiraft-group": group, **metadata}

    def literal(text):
        return (bytes([len(text)]) if len(text) < 127 else b"\x7f" + varint(len(text) - 127)) + text.encode()

    head, body = b"".join(b"\0" + literal(name) + literal(value) for name, value in headers.items()), encode(message)
    with socket.create_connection(("127.0.0.1", node.port), PATIENCE_SECONDS) as link, link.makefile("rb") as frames:
        link.sendall(
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
            + frame(SETTINGS, 0, 0, b"")
            + frame(HEADERS, END_HEADERS, 1, head)
            + frame(DATA, END_STREAM, 1, len(body).to_bytes(5, "big") + body)
        )
        while len(start := frames.read(9)) == 9:
            payload, kind = frames.read(int.from_bytes(start[:3], "big")), start[3]
            if kind == DATA and payload:
                return decode(payload[5:])
            if kind == RESET or kind == HEADERS and start[4] & END_STREAM:
                break
    raise OSError(f"{method} failed at node {node.id}")
