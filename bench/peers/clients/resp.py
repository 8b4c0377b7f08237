"""A minimal Redis client, for the checks that must see replies exactly as they are sent."""

import socket


class Connection:
    """A client that keeps the type of each reply: a pair of its first byte and its content."""

    def __init__(self, address):
        is_tcp = ":" in address
        self.socket = socket.socket(socket.AF_INET if is_tcp else socket.AF_UNIX)
        self.socket.settimeout(60)
        self.socket.connect((address.split(":")[0], int(address.split(":")[1])) if is_tcp else address)
        self.input = self.socket.makefile("rb")

    def send(self, *commands):
        text = "".join(f"*{len(c)}\r\n" + "".join(f"${len(a)}\r\n{a}\r\n" for a in c) for c in commands)
        self.socket.sendall(text.encode("latin-1"))
        return [self.read() for _ in commands]

    def read(self):
        line = self.input.readline().decode("latin-1")
        kind, text = line[0], line[1:-2]
        if kind in "$=" and text != "-1":
            return "$", self.input.read(int(text) + 2)[:-2].decode("latin-1")
        if kind in "*~%" and text != "-1":
            return kind, [self.read() for _ in range(int(text) * (2 if kind == "%" else 1))]
        return (kind + text, None) if kind in "$*_" else (kind, text)


def strings(reply):
    """Returns the strings and numbers in a reply, however they are nested."""
    kind, content = reply
    if isinstance(content, list):
        return [text for element in content for text in strings(element)]
    return [] if content is None or kind == "-" else [content]


def pairs(texts):
    return list(zip(texts[::2], texts[1::2]))
