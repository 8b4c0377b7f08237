"""Sends the same random pipelines to kvd and to memcached, in the text, meta and binary protocols, and
compares the replies: see run. $SEED (1) selects them, and $PIPELINES (1500) is their number.

The comparison ignores the wording of errors and the numbers that are used as CAS values. It checks
instead that a command returns the CAS value that the item then has.
"""

import base64
import os
import random
import re
import shutil
import socket
import struct
import subprocess
import sys
import time

HEADER = struct.Struct(">BBHBBHIIQ")
KEY_OPCODES = [0x00, 0x09, 0x0C, 0x0D, 0x01, 0x11, 0x02, 0x12, 0x03, 0x13, 0x04, 0x14, 0x05, 0x15, 0x06, 0x16,
               0x0E, 0x19, 0x0F, 0x1A, 0x1C, 0x1D, 0x1E, 0x23, 0x24]
TEXT_NAMES = "get gets gat gats set add replace append prepend cas incr decr touch delete".split()
META_NAMES = "mg ms md ma me".split()
KEYS = ["a", "b", "c", "{t}1", "{t}2", "k" * 250]
BINARY_KEY = b"a key\r\n\xff"
VALUES = [b"", b"0", b"7", b"42", b"18446744073709551614", b"text", b"x\r\nEND\r\nMN\r\ny", b"x\0\xff", b"v" * 3000]
WRONG_CAS = 1 << 62


def packet(opcode, extras=b"", key=b"", value=b"", cas=0, opaque=0):
    body = extras + key + value
    return HEADER.pack(0x80, opcode, len(key), len(extras), 0, 0, len(body), opaque, cas) + body


def meta_key(key, size=b""):
    """Returns the first arguments of a meta command."""
    return b"%s %s b" % (base64.b64encode(key), size) if key == BINARY_KEY else key + b" " + size


class Server:
    """A text connection and a binary one. Replies are lists of (normalized reply, CAS value or None)."""

    def __init__(self, address):
        self.address = address
        self.text, self.binary = self.connect(), self.connect()

    def connect(self):
        host, port = self.address.split(":")
        return socket.create_connection((host, int(port)), 60).makefile("rwb")

    def lines(self, request):
        self.text.write(request + b"mn\r\n")
        self.text.flush()
        replies = []
        while (line := self.text.readline()) != b"MN\r\n":
            if not line:
                return replies + [("closed", None)]
            words, cas = line.split(), None
            if words[0].endswith(b"ERROR"):
                words = words[:1]
            elif words[0] == b"VALUE" and len(words) == 5:
                cas, words[4] = int(words[4]), b"cas"
            elif words[0] == b"ME":
                words, cas = words[:2], int(re.search(rb"cas=(\d+)", line)[1])
            elif len(words[0]) == 2:
                for i, word in enumerate(words):
                    if re.fullmatch(rb"c[1-9]\d*", word):
                        cas, words[i] = int(word[1:]), b"cas"
                    elif re.fullmatch(rb"t\d+", word):  # TTLs are multiples of 10,000 s
                        words[i] = b"t%d" % round(int(word[1:]), -4)
            if words[0] in (b"VALUE", b"VA"):
                words.append(self.text.read(int(words[3 if words[0] == b"VALUE" else 1]) + 2))
            replies.append((words, cas))
        return replies

    def packets(self, request):
        self.binary.write(request + packet(0x0A))
        self.binary.flush()
        replies = []
        while header := self.binary.read(HEADER.size):
            magic, opcode, key, extras, kind, status, size, opaque, cas = HEADER.unpack(header)
            body = self.binary.read(size)
            if opcode == 0x0A:
                return replies
            reply = [magic, opcode, key, extras, kind, status, opaque, cas != 0, body[:key] if status else body]
            replies.append((reply, cas or None))
        return replies + [("closed", None)]

    def cas_of(self, key):
        return self.lines(b"mg %s c\r\n" % meta_key(key))[0][1]


class Command:
    """A random command. encode takes the current CAS value of its key on the server that gets it."""

    def __init__(self, chance, name, is_first):
        self.chance, self.name, self.is_first = chance, name, is_first
        self.key = chance.choice(KEYS).encode()
        self.value, self.flags = chance.choice(VALUES), chance.choice([0, 0, 5, 2**32 - 1])
        self.delta = chance.choice([0, 1, 9, 100, 2**63 - 1])
        self.is_counter = name in ("incr", "decr", "ma", 0x05, 0x15, 0x06, 0x16)
        # Only the first command of a pipeline can know the current CAS value.
        self.cas = chance.choice([None, None, "current", "wrong"] if is_first else [None])
        self.build = self.binary() if isinstance(name, int) else self.meta() if name in META_NAMES else self.text()

    def encode(self, current):
        return self.build(current if self.cas == "current" and current else WRONG_CAS if self.cas else 0)

    def exptime(self, past=-1):
        return self.chance.choice([0, 0, 10_000, 20_000, 2_590_000, START + 30_000] + ([past] if past else []))

    def text(self):
        name, key, tail = self.name, self.key.decode(), b""
        more = " ".join(self.chance.sample(KEYS, self.chance.choice([0, 0, 3])))
        noreply = self.chance.choice(["", "", " noreply"])
        if name in ("get", "gets", "gat", "gats"):
            exptime = self.exptime(past=not more and -1) if "gat" in name else ""
            line, noreply = f"{name} {exptime} {more} {key}", ""
        elif name in ("incr", "decr", "touch", "delete"):
            line = f"{name} {key} " + str({"touch": self.exptime(), "delete": ""}.get(name, self.delta))
        else:
            line, tail = f"{name} {key} {self.flags} {self.exptime()} {len(self.value)}", self.value + b"\r\n"
        return lambda cas: (line + (f" {cas}" if name == "cas" else "") + noreply + "\r\n").encode() + tail

    def meta(self):
        name, choice = self.name, self.chance.choice
        expiry = f"T{self.exptime()}"
        flags = {
            "mg": ["v", "c", "f", "s", "t", "u", expiry],
            "ms": ["c", expiry, f"F{self.flags}", "M" + choice("SEAPR")],
            "md": [],
            "ma": ["v", "c", expiry, f"D{self.delta}", "M" + choice("I+D-"), f"N{self.exptime(None)}", "J5"],
            "me": None,
        }[name]
        if flags is None:
            return lambda cas: b"me %s\r\n" % self.key
        flags = [f for f in flags + ["k", "q", "O123", "b"] if self.chance.random() < 0.5]
        self.chance.shuffle(flags)
        key = self.key
        if "b" in flags:  # memcached encodes a returned key according to how the item was stored
            self.key, key = BINARY_KEY, base64.b64encode(BINARY_KEY)
            flags = [f for f in flags if f != "k" or name != "mg"]
        if name == "ma":
            flags += choice([[], ["t"]])
            # memcached loses T if the number becomes longer, or if an unsent reply refers to the item.
            if "MD" not in flags and "M-" not in flags or not self.is_first:
                flags = [f for f in flags if f != expiry]
            if any(f[0] == "N" for f in flags):  # older versions reply despite q when they create an item
                flags = [f for f in flags if f != "q"]
        if "T-1" in flags:  # memcached returns a TTL that has wrapped around
            flags = [f for f in flags if f != "t"]
        size, tail = (b" %d" % len(self.value), self.value + b"\r\n") if name == "ms" else (b"", b"")
        line = b"%s %s%s %s" % (name.encode(), key, size, " ".join(flags).encode())
        return lambda cas: line + (b" C%d" % cas if cas and name != "mg" else b"") + b"\r\n" + tail

    def binary(self):
        opcode, extras, value = self.name, b"", b""
        exptime, opaque = self.exptime(past=2_592_001), self.chance.getrandbits(32)
        if self.chance.random() < 0.1:
            self.key = BINARY_KEY
        if opcode in (0x01, 0x11, 0x02, 0x12, 0x03, 0x13):
            extras, value = struct.pack(">II", self.flags, exptime), self.value
        elif opcode in (0x0E, 0x19, 0x0F, 0x1A):
            value = self.value
        elif self.is_counter:
            extras = struct.pack(">QQI", self.delta, 5, self.chance.choice([exptime, 2**32 - 1]))
        elif opcode >= 0x1C:
            extras = struct.pack(">I", exptime)
        return lambda cas: packet(opcode, extras, self.key, value, cas, opaque)


def run(server, commands):
    """Returns the request, and its replies followed by the state of the last command's key."""
    current = server.cas_of(commands[0].key) if commands[0].cas else None
    request = b"".join(c.encode(current) for c in commands)
    replies = server.packets(request) if isinstance(commands[0].name, int) else server.lines(request)
    seen = [reply for reply, _ in replies]
    key = commands[-1].key
    if commands[-1].is_counter:  # memcached pads a number that has become shorter with spaces
        [(item, _)] = server.lines(b"mg %s v f t\r\n" % meta_key(key))
        if item[-1].endswith(b" \r\n"):
            number, ttl = item[-1].strip(), max(int(item[3][1:]), 0)
            server.lines(b"ms %s F%s T%d\r\n%s\r\n" % (meta_key(key, b"%d" % len(number)), item[2][1:], ttl, number))
            replies = []
    [(item, stored)] = server.lines(b"mg %s v f t c\r\n" % meta_key(key))
    returned = [cas for _, cas in replies if cas]
    if len(commands) == 1 and len(returned) == 1 and stored and commands[0].name not in ("gets", "gats"):
        assert returned[0] == stored, f"{request!r} returned the CAS value {returned[0]}, not {stored}"
    return request, seen + [item]


def random_pipeline(chance, reference):
    names = chance.choice([KEY_OPCODES, TEXT_NAMES + META_NAMES, META_NAMES])
    commands = []
    for i in range(chance.choice([1, 1, 8])):
        commands.append(c := Command(chance, chance.choice(names), i == 0))
        if c.is_counter:
            # memcached refuses to increment an empty value before it compares the CAS value.
            if reference.lines(b"mg %s s\r\n" % meta_key(c.key))[0][0] == [b"HD", b"s0"]:
                c.cas = None
            break
    return commands


def other_commands(server):
    """Returns the replies to commands without a key, and to invalid commands."""
    seen = [server.lines(line + b"\r\n") for line in (
        b"verbosity 0", b"stats reset", b"stats nothing", b"nonsense", b"get", b"incr a x", b"touch a x", b"mg a v v",
        b"mg a !", b"ma a MX", b"ms a 1 MX\r\nx", b"mg !!!! b", b"mg a Tx", b"get " + b"k" * 251,
        b"set a 0 0 1\r\nx\r\nflush_all\r\nget a")]
    seen.append(server.lines(b"version ignored\r\n")[0][0][0])
    seen.append({b"pid", b"uptime", b"get_hits"} <= {w[1] for w, _ in server.lines(b"stats\r\n")[:-1]})
    seen.append(server.packets(packet(0x0B))[0][0][:-1])
    seen.append(server.packets(packet(0x10))[-1])
    seen += [server.packets(p) for p in (packet(0x10, key=b"nothing"), packet(0x7F, value=b"body"))]
    for flush in (packet(0x08), packet(0x18, bytes(4))):
        seen.append([r for r, _ in server.packets(packet(0x01, bytes(8), b"a") + flush + packet(0x00, key=b"a"))])
    for request in (b"quit\r\n", packet(0x07), packet(0x17)):
        with server.connect() as connection:
            connection.write(request)
            connection.flush()
            seen.append(connection.read())
    return seen


def compare(name, addresses, reference):
    chance, servers = random.Random(SEED), [Server(a) for a in addresses]
    version = reference.lines(b"version\r\n")[0][0][1].decode()
    for server in (reference, servers[0]):
        server.lines(b"flush_all\r\n")
    unused, count = set(KEY_OPCODES + TEXT_NAMES + META_NAMES), 0
    for i in range(int(os.environ.get("PIPELINES", 1500))):
        commands = random_pipeline(chance, reference)
        (request, want), (_, got) = run(reference, commands), run(servers[i % len(servers)], commands)
        if got != want:
            shorten = lambda x: re.sub(r"(.)\1{40,}", r"\1...", repr(x))
            print(f"FAIL {name}, seed {SEED}, pipeline {i}: {shorten(request)}")
            print(f"  kvd:       {shorten(got)}\n  memcached: {shorten(want)}")
            return False
        unused, count = unused - {c.name for c in commands}, count + len(commands)
    wrong = [pair for pair in zip(other_commands(servers[0]), other_commands(reference)) if pair[0] != pair[1]]
    if wrong or unused:
        print(f"FAIL {name}: different replies {wrong}, commands not sent {unused}")
    else:
        print(f"ok   {name}: {count} commands agree with memcached {version}, seed {SEED}")
    return not wrong and not unused


SEED, START = int(os.environ.get("SEED", 1)), int(time.time())
if not shutil.which("memcached"):
    print("skipped: memcached is not installed")
    sys.exit(0)
port = int(os.environ.get("PORT", 22400)) + 9
# The background threads also refer to items, which would make the effect of T in ma depend on timing.
process = subprocess.Popen(["memcached", "-u", "nobody", "-l", "127.0.0.1", "-p", str(port), "-t", "1",
                            "-o", "no_lru_maintainer,no_lru_crawler"])
try:
    time.sleep(1)
    if process.poll() is not None:
        sys.exit("FAIL memcached has not started")
    memcached = Server(f"127.0.0.1:{port}")
    results = [compare(name, os.environ[variable].split(","), memcached)
               for name, variable in (("one node", "MEMCACHED"), ("three nodes", "MEMCACHED_CLUSTER"))]
finally:
    process.terminate()
sys.exit(not all(results))
