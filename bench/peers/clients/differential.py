"""Sends the same random commands to kvd and to a real redis-server, and compares the replies: see run.

SEEDS (default "1 2 3") and STEPS (default 2000, for each seed) select the commands. REDIS_SERVER
names the program to compare with. The test fails if kvd lists a command that has neither had a
successful reply compared nor is in EXCUSED.
"""

import os
import random
import socket
import subprocess
import sys
import tempfile
import time

EXCUSED = {
    "acl": "kvd has its own users",
    "auth": "kvd has its own users",
    "cluster": "the reference is a standalone server",
    "readonly": "the reference is a standalone server",
    "readwrite": "the reference is a standalone server",
    "info": "it describes the server",
    "memory": "it describes the storage format",
}
# The commands and options that are newer than Redis 7.0, each with a probe for the reference.
RECENT = {"msetex": "MSETEX 1 probe v", "delex": "DELEX probe", "delifeq": "DELEX probe",
          "IFEQ": "SET probe v IFEQ v", "NOVALUES": "HSCAN hash 0 NOVALUES"}

# Each template is a command whose lowercase words are replaced; see Generator.word.
READS = """GET key; STRLEN key; GETRANGE key index index; SUBSTR key index index; MGET anykeys
GETBIT key offset; BITCOUNT key; BITCOUNT key index index; BITCOUNT key index index BIT|BYTE
EXISTS anykeys; TOUCH anykeys; TYPE key; TTL key; PTTL key; EXPIRETIME key; PEXPIRETIME key
HGET key field; HMGET key field field field; HGETALL key; HKEYS key; HVALS key; HEXISTS key field
HLEN key; HSTRLEN key field; PING; PING value; ECHO value"""
WRITES = """SET key value; SET key value NX|XX|GET|KEEPTTL; SET key value NX|XX GET
SET key value expiry; SET key value NX|XX|GET expiry; SET key value IFEQ value; SETNX key value
SETEX key seconds value; PSETEX key millis value; GETSET key value; GETDEL key; GETEX key
GETEX key expiry; GETEX key PERSIST; APPEND key value; SETRANGE key offset value
MSET anykey value anykey value; MSETNX key value key value; MSETEX 2 key value key value NX|XX expiry
MSETEX 1 key value; SETBIT key offset 0|1|1|2; INCR key; DECR key; INCRBY key integer
DECRBY key integer; INCRBYFLOAT key float; DEL anykeys; UNLINK anykeys; DELEX key
DELEX key IFEQ value; DELIFEQ key value; EXPIRE key seconds; EXPIRE key seconds NX|XX|GT|LT
PEXPIRE key millis; EXPIREAT key time; PEXPIREAT key timems NX|XX|GT|LT; PERSIST key
RENAME key key; RENAMENX key key; COPY key key; COPY key key REPLACE; HSET key field value
HSET key field value field value; HMSET key field value; HSETNX key field value; HDEL key field field
HINCRBY key field integer; HINCRBYFLOAT key field float"""
LARGE_HASHES = """HSET big manypairs; HSET big manypairs; HDEL big manyfields; HSET big field long
HGET big field; HMGET big manyfields; HLEN big; HGETALL big; HKEYS big; HINCRBY big field integer
HSTRLEN big field; HSETNX big field value; HDEL big field; EXPIRE big seconds; TTL big; TYPE big
RENAME big big; COPY big big REPLACE; DEL big; SET big value; GET big"""
# Commands that a script may not call, or that a transaction of kvd runs after all others.
OTHERS = """KEYS pattern; DBSIZE; COPY key key DB 0|1|15|16; CLIENT SETNAME a|b; TIME; UNWATCH
CONFIG GET maxmemory-policy|databases; COMMAND GETKEYS MSET a 1 b 2; FUNCTION LIST; EXEC; DISCARD
SCRIPT EXISTS 0000000000000000000000000000000000000000; HRANDFIELD key|big; GET; NOSUCH key
HRANDFIELD key|big index; HRANDFIELD key|big index WITHVALUES; SET key value NX XX; HSET key field"""

SCRIPTS = [
    "local n = redis.call('incrby', KEYS[1], 2) if redis.call('pttl', KEYS[1]) < 0 then "
    "redis.call('pexpire', KEYS[1], 7e9) end return {n, KEYS[1]}",
    "if redis.call('get', KEYS[1]) == ARGV[1] then return redis.call('del', KEYS[1]) end return 0",
    "redis.call('set', KEYS[2], ARGV[2]) return redis.call('incr', KEYS[1])",
    "redis.call('set', KEYS[1] .. ':{a}', ARGV[1]) return redis.call('getdel', KEYS[1] .. ':{a}')",
    "local r = redis.pcall('hincrby', KEYS[1], 'f1', ARGV[1]) return type(r) == 'table' and r.err or r",
    "return {tonumber(ARGV[1]) == nil, tostring(tonumber(ARGV[2])), #ARGV[1], 3.99, false, {true}, nil, 1}",
    "return redis.call('set', KEYS[1], 0.25 * #ARGV[1] + 1e12 * #ARGV[2], 'get')",
    "return cjson.decode(cjson.encode({ARGV[1], 1.5, {7}, 'a/b'}))",
    "return {cjson.encode({[KEYS[1]] = {#ARGV[1] / 3}}), redis.sha1hex(ARGV[2])}",
    "return {string.format('%5.2f %s %x', #ARGV[1] / 7, #ARGV[2], 255), bit.bxor(#ARGV[1], -5)}",
    "return #ARGV[1] > 1 and redis.status_reply('FINE') or redis.error_reply('MINE wrong')",
    "redis.call('select', 15) return redis.call('append', KEYS[1], 'x')",
    "redis.setresp(3) return {redis.call('get', KEYS[1]) == nil, {double = 1.5}, {map = {a = 1}}}",
    "return undefined",
]
RELAY = "return redis.pcall(unpack(ARGV))"


def templates(text):
    return [t.split() for t in text.replace("\n", ";").split(";")]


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


class Generator:
    """Fills in templates. Keys that must be atomic share a hash tag in a cluster."""

    def __init__(self, seed, is_cluster, missing):
        self.random, self.is_cluster = random.Random(seed), is_cluster
        self.reads, self.writes, self.large, self.others = (
            [t for t in templates(text) if t[0].lower() not in missing and not missing & set(t)]
            for text in (READS, WRITES, LARGE_HASHES, OTHERS))
        self.tag = "{a}"

    def command(self, choices):
        return [a for word in self.random.choice(choices) for a in self.word(word)]

    def data_command(self):
        return self.command(self.random.choices([self.reads, self.writes, self.large], [4, 6, 1])[0])

    def word(self, word):
        pick, between = self.random.choice, self.random.randint
        # Expiry times are in the past or days apart, so that the two clocks cannot change a reply.
        seconds = pick([-1, 0] + [between(1, 9999) * 100_000] * 8)
        at = pick([1] + [4_000_000_000 + between(1, 99) * 100_000] * 8)
        match word := pick(word.split("|")):
            case "key" if self.is_cluster:
                return [f"{self.tag}k{between(1, 5)}"]
            case "key" | "anykey":
                return [f"{pick(['{a}', '{b}', ''])}k{between(1, 5)}"]
            case "anykeys":
                return [k for _ in range(between(1, 3)) for k in self.word("anykey")]
            case "big":
                return [f"{self.tag}big{between(1, 2)}"]
            case "field":
                return [pick(["", "f1", "f1", "f2", "f3", f"f{between(1, 3000)}"])]
            case "manyfields":
                return [f"f{between(1, 3000)}" for _ in range(pick([20, 1500]))]
            case "manypairs":
                return [a for f in self.word("manyfields") for a in (f, f * between(0, 20))]
            case "long":
                return ["x" * between(1000, 20_000)]
            case "value":
                return self.word(pick(["integer", "integer", "float", "|a|b c|\0kvd\0h|\r\n\xff"]))
            case "integer":
                return [pick(["0", "1", "1", "-7", "42", "007", " 1", str(2**63 - 1), str(-2**63)])]
            case "float":
                return [pick(["0.5", "-1.25", "3", "1e3", "10.125", ".5", "inf", "nan", "1.5x"])]
            case "index":
                return [str(between(-6, 9))]
            case "offset":
                return [str(between(-1, 40))]
            case "pattern":
                return [pick(["*", "{a}*", "*k[1-3]", "k?", "*[^1]", "\\{b*", "@*"])]
            case "seconds" | "millis" | "time" | "timems":
                n = at if word.startswith("time") else seconds
                return [str(n * 1000 if word.endswith("s") and word != "seconds" else n)]
            case "expiry":
                option, unit = pick([("EX", "seconds"), ("PX", "millis"), ("EXAT", "time"), ("PXAT", "timems")])
                return [option, *self.word(unit)]
        return [word]


def normalized(command, reply):
    """Removes what Redis does not specify, such as the order of fields."""
    name, (kind, content) = command[0], reply
    if kind == "-" and name.startswith("EVAL"):  # the text names a position in the script
        return kind, content.split()[0]
    if kind == "-" and name == "DELIFEQ":  # DELEX words it differently
        return kind
    if not isinstance(content, list):
        return (kind, None) if name == "HRANDFIELD" and kind != "-" else reply
    if name in ("KEYS", "HKEYS", "HVALS"):
        return kind, sorted(content)
    if name == "HGETALL":
        return kind, sorted(zip(content[::2], content[1::2]))
    if name in ("HRANDFIELD", "TIME", "HELLO"):
        return kind, [element[0] for element in content]
    return reply


def is_same(command, got, want):
    if command[0] == "EVAL" and command[1] == RELAY:
        command = command[3 + int(command[2]):]
    unit = {"TTL": 1, "EXPIRETIME": 1, "PTTL": 1000, "PEXPIRETIME": 1000}.get(command[0])
    if unit and got[0] == want[0] == ":" and min(int(got[1]), int(want[1])) > 0:
        return abs(int(got[1]) - int(want[1])) <= 30 * unit
    return normalized(command, got) == normalized(command, want)


class Difference(Exception):
    pass


class Run:
    """One seed. Each step goes to a random node of kvd, and all connections have the same state."""

    def __init__(self, seed, nodes, reference, missing, covered):
        self.generator = Generator(seed, len(nodes) > 1, missing)
        self.random, self.missing, self.covered = self.generator.random, missing, covered
        self.nodes, self.reference = [Connection(n) for n in nodes], Connection(reference)
        self.node, self.db, self.position = self.nodes[0], "0", 0
        self.intruders = Connection(nodes[-1]), Connection(reference)

    def compare(self, *commands, pair=None):
        node, reference = pair or (self.node, self.reference)
        # Redis has Valkey's DELIFEQ under another name.
        wanted = reference.send(*(["DELEX", c[1], "IFEQ", c[2]] if c[0] == "DELIFEQ" else c for c in commands))
        for command, got, want in zip(commands, node.send(*commands), wanted):
            results = [(command, got, want)]
            if command[0] == "EXEC" and got[0] == want[0] == "*" and len(got[1]) == len(want[1]):
                results = zip(commands[1:-1], got[1], want[1])
            for queued, a, b in results:
                if not is_same(queued, a, b):
                    raise Difference(f"{queued!r:.300} in {commands!r:.500}\n  kvd   {a!r:.300}\n  Redis {b!r:.300}")
            if want[0] != "-" and want[1] != "QUEUED":
                self.covered.add(command[0].lower())
        return wanted

    def on_all_nodes(self, *commands):
        self.compare(*commands)
        for node in self.nodes:
            if node is not self.node:
                node.send(*commands)

    def step(self):
        g = self.generator
        g.tag, self.node = self.random.choice(["{a}", "{b}"]), self.random.choice(self.nodes)
        kinds = {self.single: 50, self.pipeline: 10, self.other: 10, self.transaction: 10, self.watch: 4,
                 self.script: 8, self.relay: 8, self.scan: 2, self.session: 1, self.flush: 0.2}
        self.random.choices(list(kinds), list(kinds.values()))[0]()

    def single(self):
        self.compare(self.generator.data_command())

    def pipeline(self):
        self.compare(*(self.generator.data_command() for _ in range(self.random.randint(2, 6))))

    def other(self):
        self.reference.send(["SCAN", "0", "COUNT", "1000"])  # removes expired keys, which DBSIZE would count
        self.compare(self.generator.command(self.generator.others))

    def atomic_command(self):
        """Returns a command that a cluster can execute atomically with others of this step."""
        g = self.generator
        while True:
            command = g.data_command()
            keys = self.node.send(["COMMAND", "GETKEYS", *command])[0]
            keys = [key for _, key in keys[1]] if keys[0] == "*" else []
            if command[0] != "DELIFEQ" and (not g.is_cluster or all(k.startswith(g.tag) for k in keys)):
                return command, keys

    def transaction(self):
        body = [self.atomic_command()[0] for _ in range(self.random.randint(0, 5))]
        extra = self.random.choice([[]] * 9 + [[["GET"]], [["EVAL", RELAY, "0", "PING"]]])
        if self.random.random() < 0.1:
            body = [["SELECT", "1"], *body, ["SELECT", self.db]]
        self.compare(["MULTI"], *body, *extra, [self.random.choice(["EXEC"] * 9 + ["DISCARD"])])

    def watch(self):
        g = self.generator
        self.compare(g.command([["WATCH", "key", "key", "big"]]))
        change = g.command(templates("SET key value; DEL key|big; HSET key|big field value; GET key; "
                                     "INCR key; EXPIRE key 777777"))
        self.compare(["SELECT", self.db], change, pair=self.intruders)
        self.compare(["MULTI"], self.atomic_command()[0], ["EXEC"])

    def script(self):
        g, script = self.generator, self.random.choice(SCRIPTS)
        args = g.command([["2", "key", "key", "value", "value"]])
        suffix = self.random.choice(["", "", "_RO"])
        if self.random.random() < 0.5:
            self.compare(["EVAL" + suffix, script, *args])
            return
        digest = self.compare(["SCRIPT", "LOAD", script])[0][1]
        if self.random.random() < 0.1:
            self.compare(["SCRIPT", "FLUSH"])
        self.compare(["EVALSHA" + suffix, digest, *args])

    def relay(self):
        command, keys = self.atomic_command()
        self.compare(["EVAL", RELAY, str(len(keys)), *keys, *command])

    def scan(self):
        head = self.generator.command([["SCAN"], ["HSCAN", "key|big"]])
        choices = ["COUNT 1000", "MATCH *1* COUNT 100"]
        if head == ["SCAN"]:
            choices += ["COUNT 3", "TYPE hash|string"]
        elif "NOVALUES" not in self.missing:
            choices += ["COUNT 500 NOVALUES"]
        options = self.generator.command([c.split() for c in choices])
        width = 2 if head[0] == "HSCAN" and "NOVALUES" not in options else 1

        def collect(connection):
            cursor, found = "0", set()
            while True:
                kind, reply = connection.send([*head, cursor, *options])[0]
                if kind == "-":
                    return {reply}
                cursor, page = reply[0][1], reply[1][1]
                found.update(tuple(page[i:i + width]) for i in range(0, len(page), width))
                if cursor == "0":
                    return found

        if difference := collect(self.node) ^ collect(self.reference):
            raise Difference(f"{head + options}: only one server returns {difference!r:.300}")
        self.covered.add(head[0].lower())

    def session(self):
        self.db = self.random.choice(["0", "0", "1", "15"])
        self.on_all_nodes(["RESET"], ["HELLO", self.random.choice("23")], ["SELECT", self.db], ["SELECT", "16"])

    def flush(self):
        self.compare([self.random.choice(["FLUSHDB", "FLUSHALL"])])

    def run(self, steps):
        self.compare(["FLUSHALL"])
        for self.position in range(steps):
            self.step()
        for db in "0", "1", "15":
            for _, key in self.compare(["SELECT", db], ["KEYS", "*"])[1][1]:
                self.compare(["GET", key], ["HGETALL", key], ["PEXPIRETIME", key])
            self.compare(["FLUSHDB"], ["DBSIZE"])
        self.compare(["QUIT"])


def compare_with(reference):
    probe, failed = Connection(reference), False
    version = probe.send(["HELLO"])[0][1][3][1]
    probe.send(["HSET", "hash", "f", "v"])
    missing = {name for name, command in RECENT.items() if probe.send(command.split())[0][0] == "-"}
    if missing:
        print(f"skip Redis {version} lacks {' '.join(sorted(missing))}")
    steps = int(os.environ.get("STEPS", 2000))
    for name, nodes in ("one node", [os.environ["ONE"]]), ("three nodes", os.environ["CLUSTER"].split(",")):
        covered = set()
        for seed in os.environ.get("SEEDS", "1 2 3").split():
            run = Run(int(seed), nodes, reference, missing, covered)
            try:
                run.run(steps)
                print(f"ok   {name}, seed {seed}: {steps} steps equal to Redis {version}", flush=True)
            except Difference as difference:
                failed = True
                print(f"FAIL {name}, seed {seed}, step {run.position}: {difference}", flush=True)
        listed = {command for _, command in Connection(nodes[0]).send(["COMMAND", "LIST"])[0][1]}
        if uncovered := sorted(listed - covered - missing - EXCUSED.keys()):
            failed = True
            print(f"FAIL {name}: commands that were not compared: {' '.join(uncovered)}")
        else:
            print(f"ok   {name}: {len(listed & covered)} of {len(listed)} commands compared, the others excused")
    return failed


with tempfile.TemporaryDirectory() as directory:
    path = os.path.join(directory, "socket")
    server = subprocess.Popen([os.environ.get("REDIS_SERVER", "redis-server"), "--port", "0", "--unixsocket", path,
                               "--save", ""], cwd=directory, stdout=subprocess.DEVNULL)
    try:
        while not os.path.exists(path) and server.poll() is None:
            time.sleep(0.05)
        sys.exit(compare_with(path))
    finally:
        server.kill()
