"""Sends the same random commands to kvd and to a real redis-server, and compares the replies: see run.

SEEDS (default "1 2 3") and STEPS (default 4000, for each seed) select the commands. REDIS_SERVER
names the program to compare with, which must be Redis 8. The test fails if kvd lists a command that
has neither had a successful reply compared nor is in EXCUSED.
"""

import os
import random
import subprocess
import sys
import tempfile
import time

from resp import Connection, pairs, strings

EXCUSED = {
    "acl": "kvd has its own users",
    "auth": "kvd has its own users",
    "cluster": "the reference is a standalone server",
    "readonly": "the reference is a standalone server",
    "readwrite": "the reference is a standalone server",
    "info": "it describes the server",
    "memory": "it describes the storage format",
}
# The commands and options that are newer than Redis 8.0, each with a probe for the reference.
RECENT = {"msetex": "MSETEX 1 probe v", "delex": "DELEX probe", "delifeq": "DELEX probe",
          "IFEQ": "SET probe v IFEQ v"}
FIRST_ONE_PARTITION_DATABASE = 16
DATABASES = ["0", "1", "15", "16", "31"]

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
SETS = """SADD set members; SADD set members; SADD set members; SREM set members; SMOVE set set member
SCARD set; SISMEMBER set member; SMISMEMBER set members; SMEMBERS set; SUNION|SINTER|SDIFF set
SUNION|SINTER|SDIFF set set; SUNION|SINTER|SDIFF set set set; SUNIONSTORE|SINTERSTORE|SDIFFSTORE set set set
SINTERCARD 2 set set; SINTERCARD 2 set set LIMIT index"""
LARGE_SETS = """SADD bigset manymembers; SADD bigset manymembers; SREM bigset manymembers; SADD bigset long
SMISMEMBER bigset manymembers; SCARD|SMEMBERS|DEL|TYPE|TTL bigset; SMOVE bigset bigset|set bigmember
SADD|SREM|SISMEMBER bigset bigmember; SUNION|SINTER|SDIFF bigset bigset|set; SINTERCARD 2 bigset bigset
SUNIONSTORE|SINTERSTORE|SDIFFSTORE bigset bigset bigset|set; EXPIRE bigset seconds; RENAME bigset bigset
COPY bigset bigset REPLACE; ZINTER|ZDIFF 2 bigset bigset|zset"""
SORTED_SETS = """ZADD zset score member; ZADD zset score member score member score member
ZADD zset 1 a 2 b 2 c 3 1; ZADD zset NX|XX|GT|LT|CH score member score member; ZINCRBY zset score member
ZADD zset NX|XX|GT|LT|CH NX|XX|GT|LT|CH|INCR score member; ZREM zset members; ZPOPMIN|ZPOPMAX zset
ZPOPMIN|ZPOPMAX zset index; ZCARD zset; ZSCORE zset member; ZMSCORE zset members; ZRANK|ZREVRANK zset member
ZRANK|ZREVRANK zset member WITHSCORE; ZRANGE|ZREVRANGE zset index index; ZRANGE zset index index REV
ZRANGE|ZREVRANGE zset 0 index WITHSCORES; ZRANGEBYSCORE|ZREVRANGEBYSCORE|ZCOUNT zset bound bound
ZRANGEBYSCORE|ZREVRANGEBYSCORE zset bound bound WITHSCORES LIMIT index index
ZRANGE zset bound bound BYSCORE REV|WITHSCORES; ZRANGE zset -inf bound BYSCORE LIMIT index index
ZRANGESTORE zset zset index index; ZRANGESTORE zset zset bound bound BYSCORE REV LIMIT 0|1 index
ZREMRANGEBYRANK zset index index; ZREMRANGEBYSCORE zset bound bound; ZUNION|ZINTER|ZDIFF 1 zset|set
ZUNION|ZINTER|ZDIFF 2 zset zset|set WITHSCORES; ZUNIONSTORE|ZINTERSTORE|ZDIFFSTORE zset 2 zset|set zset
ZUNION|ZINTER 2 zset|set zset WEIGHTS score score AGGREGATE SUM|MIN|MAX WITHSCORES
ZUNIONSTORE|ZINTERSTORE zset 3 zset zset set WEIGHTS 1|2 -1|0.5 3 AGGREGATE SUM|MIN|MAX"""
LARGE_SORTED_SETS = """ZADD bigzset manyscored; ZADD bigzset NX|XX|GT|LT|CH manyscored; ZREM|ZMSCORE bigzset manymembers
ZADD|ZINCRBY bigzset rank bigmember|bigmember|long; ZREM|ZSCORE|ZRANK|ZREVRANK bigzset bigmember; ZCARD|TYPE|TTL bigzset
ZRANGE|ZREVRANGE bigzset rank rank WITHSCORES; ZCOUNT|ZREMRANGEBYSCORE|ZREMRANGEBYRANK bigzset rank rank
ZRANGEBYSCORE|ZREVRANGEBYSCORE bigzset rank|-inf rank|+inf LIMIT index|rank index|rank; ZPOPMIN|ZPOPMAX bigzset 1|rank
ZRANGESTORE bigzset bigzset rank -1; ZUNIONSTORE|ZINTERSTORE|ZDIFFSTORE bigzset 2 bigzset bigzset|bigset
EXPIRE bigzset seconds; RENAME bigzset bigzset; COPY bigzset bigzset REPLACE"""
# Redis specifies ranges of names only if all scores are equal, so these have their own key.
NAME_RANGES = """ZADD lexset 0 member 0 member 0 member; ZADD lexset 0 member 0 member 0 member
ZRANGEBYLEX|ZREVRANGEBYLEX|ZLEXCOUNT|ZREMRANGEBYLEX lexset name name; ZRANGE lexset name name BYLEX REV
ZRANGEBYLEX|ZREVRANGEBYLEX lexset name name LIMIT index index; ZRANGESTORE zset lexset name name BYLEX"""
LISTS = """LPUSH|RPUSH list members; LPUSH|RPUSH list members; LPUSH|RPUSH list a b a value; LLEN list
LPUSHX|RPUSHX list members; LPOP|RPOP list; LPOP|RPOP list index; LSET list index member; LINDEX list index
LINSERT list BEFORE|AFTER member member; LREM list index member; LTRIM|LRANGE list index index
LRANGE list 0 -1; LMOVE list list LEFT|RIGHT LEFT|RIGHT; RPOPLPUSH list list; LPOS list member
LPOS list member RANK|COUNT|MAXLEN index; LPOS list a RANK index COUNT index MAXLEN index"""
RANDOM_CHOICES = """SPOP|SRANDMEMBER set|bigset; SPOP|SRANDMEMBER set|bigset index|index|700|x; ZRANDMEMBER zset
ZRANDMEMBER zset|bigzset index|x; ZRANDMEMBER zset|bigzset index WITHSCORES|WITHSCORES|x; SRANDMEMBER bigset -700|5000
SPOP|SRANDMEMBER set 1 1; HRANDFIELD key|big; HRANDFIELD key|big index; HRANDFIELD key|big index WITHVALUES"""
BAD_ARGUMENTS = ["", "x", "0", "-1", "2", "1.5", "(", "nan", "1e999", "1e-999", " 1", "NX", "LIMIT", "WITHSCORES",
                 "WEIGHTS", "REV", str(2**63 - 1), str(-2**63), str(2**63)]
# Commands that a script may not call, or that a transaction of kvd runs after all others.
OTHERS = """KEYS pattern; DBSIZE; COPY key key DB 0|1|15|32; CLIENT SETNAME a|b; TIME; UNWATCH
CONFIG GET maxmemory-policy|databases; COMMAND GETKEYS MSET a 1 b 2; FUNCTION LIST; EXEC; DISCARD
SCRIPT EXISTS 0000000000000000000000000000000000000000; GET; NOSUCH key; SET key value NX XX
HSET key field"""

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
    "redis.call('zremrangebyscore', KEYS[1], '-inf', #ARGV[1] - 3) redis.call('zadd', KEYS[1], #ARGV[2] / 3, ARGV[1]) "
    "return redis.call('zrange', KEYS[1], 0, -1, 'withscores')",
    "redis.call('lpush', KEYS[1], ARGV[1], 1.5) redis.call('ltrim', KEYS[1], 0, 4) "
    "return {redis.call('lindex', KEYS[1], 3), redis.call('sadd', KEYS[2], ARGV[2])}",
    "redis.setresp(3) redis.call('zadd', KEYS[1], 2.5, 'a') redis.call('sadd', KEYS[2], 'a') "
    "return {redis.call('zscore', KEYS[1], 'a').double * 2, redis.call('smembers', KEYS[2]).set.a}",
]
# Scripts that list keys, including one that they have written. They need a database on one partition.
LISTING_SCRIPTS = [
    "redis.call('del', KEYS[1]) redis.call('set', KEYS[2], 1) return redis.call('keys', ARGV[1])",
    "redis.call('del', KEYS[1]) redis.call('set', KEYS[2], 1) local cursor, keys = '0', {} repeat "
    "local page = redis.call('scan', cursor, 'match', ARGV[1], unpack(ARGV, 2)) cursor = page[1] "
    "for _, key in ipairs(page[2]) do keys[#keys + 1] = key end until cursor == '0' return keys",
]
RELAY = "return redis.pcall(unpack(ARGV))"


def templates(text):
    return [t.split() for t in text.replace("\n", ";").split(";")]


class Generator:
    """Fills in templates. Half of the keys have no hash tag."""

    def __init__(self, seed, missing):
        self.random, self.missing, self.db = random.Random(seed), missing, "0"

    def is_one_partition(self):
        return int(self.db) >= FIRST_ONE_PARTITION_DATABASE

    def command(self, text):
        choices = [t for t in templates(text) if t[0].lower() not in self.missing and not self.missing & set(t)]
        return [a for word in self.random.choice(choices) for a in self.word(word)]

    def data_command(self):
        kinds = {READS: 4, WRITES: 6, LARGE_HASHES: 1, SETS: 3, LARGE_SETS: 1, SORTED_SETS: 6, NAME_RANGES: 1.5,
                 LISTS: 4, LARGE_SORTED_SETS: 2}
        return self.command(self.random.choices(list(kinds), list(kinds.values()))[0])

    def key(self, name):
        return [self.random.choice(["{a}", "{b}", "", ""]) + name]

    def word(self, word):
        pick, between = self.random.choice, self.random.randint
        # Expiry times are in the past or days apart, so that the two clocks cannot change a reply.
        seconds = pick([-1, 0] + [between(1, 9999) * 100_000] * 8)
        at = pick([1] + [4_000_000_000 + between(1, 99) * 100_000] * 8)
        match word := pick(word.split("|")):
            case "key":
                return self.key(pick([f"k{between(1, 5)}"] * 20 + ["set1", "zset1", "list1"]))
            case "set" | "zset" | "list":  # sometimes a key of another type
                return self.word("key") if between(1, 12) == 1 else self.key(f"{word}{between(1, 2)}")
            case "lexset":
                return self.key(word)
            case "anykey":
                return [f"{pick(['{a}', '{b}', ''])}k{between(1, 5)}"]
            case "anykeys":
                return [k for _ in range(between(1, 3)) for k in self.word("anykey")]
            case "big" | "bigset" | "bigzset":
                return [f"{word}{between(1, 2)}"]
            case "member":
                return [pick(["", "a", "a", "b", "c", "ab", "1", "-7", "007", "\0\xff"])]
            case "members":
                return [m for _ in range(between(1, 4)) for m in self.word("member")]
            case "bigmember":
                return [f"m{between(1, 3000)}" * 8]
            case "manymembers":
                return [f"m{between(1, 3000)}" * 8 for _ in range(pick([20, 1500]))]
            case "manyscored":  # 1,000 stay below the size at which pages begin, and 2,500 exceed it
                return [a for _ in range(pick([20, 1000, 2500])) for a in (str(between(0, 1500)), f"m{between(1, 3000)}" * 8)]
            case "rank":
                return [str(between(-100, 1600))]
            case "score":
                return [pick([str(between(-2, 4))] * 12 + ["0.1", "-1.25", "inf", "-inf", "+inf", "1e17", "1.5e300", "0x10",
                             "3e-7", "-0", "1798761600123", repr(self.random.uniform(-9, 9) * 10.0 ** between(-12, 24))])]
            case "bound":
                return [pick(["", "", "("]) + pick(["-inf", "+inf", *self.word("score"), *self.word("score")])]
            case "name":
                return [pick(["-", "-", "+", "+", "a"] + [c + self.word("member")[0] for c in "[(" * 4])]
            case "field":
                return [pick(["", "f1", "f1", "f2", "f3", f"f{between(1, 3000)}"])]
            case "manyfields":
                return [f"f{between(1, 3000)}" for _ in range(pick([20, 1500]))]
            case "manypairs":
                return [a for f in self.word("manyfields") for a in (f, f * between(0, 20))]
            case "type":
                return [pick(["string", "hash", "set", "zset", "list"])]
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
        return reply
    is_listing = name == "EVAL" and command[1] in LISTING_SCRIPTS
    if is_listing or name in ("KEYS", "HKEYS", "HVALS", "SMEMBERS", "SUNION", "SINTER", "SDIFF"):
        return kind, sorted(content)
    if name == "HGETALL":
        return kind, sorted(zip(content[::2], content[1::2]))
    if name in ("TIME", "HELLO"):
        return kind, [element[0] for element in content]
    return reply


def is_same_score(got, want):
    """Accepts another notation of a number only where that of Redis is not the shortest and closest."""
    try:
        return float(got) == float(want) and sum(c.isdigit() for c in want) >= 16
    except ValueError:
        return False


def is_same(command, got, want):
    if command[0] == "EVAL" and command[1] == RELAY:
        command = command[3 + int(command[2]):]
    unit = {"TTL": 1, "EXPIRETIME": 1, "PTTL": 1000, "PEXPIRETIME": 1000}.get(command[0])
    if unit and got[0] == want[0] == ":" and min(int(got[1]), int(want[1])) > 0:
        return abs(int(got[1]) - int(want[1])) <= 30 * unit
    if command[0].startswith(("Z", "EVAL")) and shape(got) == shape(want) and got[0] != "-" and got != want:
        if all(a == b or is_same_score(a, b) for a, b in zip(strings(got), strings(want))):
            return True
    return normalized(command, got) == normalized(command, want)


def shape(reply):
    """Returns the types and lengths in a reply, and the text of an error."""
    kind, content = reply
    if isinstance(content, list):
        return kind, [shape(element) for element in content]
    return reply if kind == "-" else kind


def reads_of(key):
    """Returns commands that together show the value of a key of any type."""
    return [["TYPE", key], ["GET", key], ["HGETALL", key], ["SMEMBERS", key], ["LRANGE", key, "0", "-1"],
            ["ZRANGE", key, "0", "-1", "WITHSCORES"], ["PEXPIRETIME", key]]


class Difference(Exception):
    pass


class Run:
    """One seed. Each step goes to a random node of kvd, and all connections have the same state."""

    def __init__(self, seed, nodes, reference, missing, covered):
        self.generator = Generator(seed, missing)
        self.random, self.missing, self.covered = self.generator.random, missing, covered
        self.nodes, self.reference = [Connection(n) for n in nodes], Connection(reference)
        self.node, self.position = self.nodes[0], 0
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
        self.node = self.random.choice(self.nodes)
        kinds = {self.single: 50, self.pipeline: 10, self.other: 10, self.transaction: 10, self.watch: 4,
                 self.script: 8, self.relay: 8, self.scan: 3, self.session: 0.6, self.flush: 0.1,
                 self.bad_argument: 15, self.random_choice: 5, self.dump: 3, self.listing_script: 2,
                 self.collection_transaction: 4}
        self.random.choices(list(kinds), list(kinds.values()))[0]()

    def single(self):
        self.compare(self.generator.data_command())

    def pipeline(self):
        self.compare(*(self.generator.data_command() for _ in range(self.random.randint(2, 6))))

    def other(self):
        self.reference.send(["SCAN", "0", "COUNT", "1000"])  # removes expired keys, which DBSIZE would count
        self.compare(self.generator.command(OTHERS))

    def bad_argument(self):
        """Replaces, inserts or removes an argument after the first key."""
        command = self.generator.command(self.random.choice([SETS, SORTED_SETS, SORTED_SETS, LISTS]))
        at = self.random.randint(2, len(command))
        bad = [self.random.choice(BAD_ARGUMENTS)]
        inserted, removed = self.random.choice([(bad, 1), (bad, 1), (bad, 0), ([], 1)])
        command[at:at + removed] = inserted
        # With this index, Redis overwrites the last element of a small list. kvd refuses it.
        if command[0] != "LSET" or str(2**63 - 1) not in command:
            self.compare(command)

    def random_choice(self):
        """Checks that kvd chooses as many elements as Redis, that they exist, and that they are distinct."""
        name, key, *options = command = self.generator.command(RANDOM_CHOICES)
        read = {"S": ["SMEMBERS", key], "H": ["HGETALL", key], "Z": ["ZRANGE", key, "0", "-1", "WITHSCORES"]}[name[0]]
        existing, _, want, _ = self.reference.send(read, ["COPY", key, "scratch"], [name, "scratch", *options],
                                                   ["DEL", "scratch"])
        got = self.node.send(command)[0]
        chosen, existing = strings(got), strings(existing)
        if len(options) == 2:
            chosen, existing = pairs(chosen), pairs(existing)
        elif name[0] != "S":
            existing = existing[::2]
        may_repeat = options and options[0].startswith("-")
        if shape(got) != shape(want) or set(chosen) - set(existing) or len(set(chosen)) < len(chosen) and not may_repeat:
            raise Difference(f"{command}\n  kvd   {got!r:.300}\n  Redis {want!r:.300}")
        if chosen:
            self.covered.add(name.lower())
        if chosen and name == "SPOP":
            self.reference.send(["SREM", key, *chosen])
            self.compare(read)

    def dump(self):
        """Restores the payload of each server in the other one. The payloads themselves may differ."""
        g = self.generator
        command = g.command("DUMP key|set|zset|list|big|bigset|bigzset")
        ours, theirs = self.node.send(command)[0], self.reference.send(command)[0]
        if shape(ours) != shape(theirs):
            raise Difference(f"{command}\n  kvd   {ours!r:.300}\n  Redis {theirs!r:.300}")
        if ours[0] != "$":
            return
        key, ttl, *options = g.command("key 0|millis; key 0|millis REPLACE; key 0|timems ABSTTL REPLACE; "
                                       "key 0 REPLACE IDLETIME|FREQ index|300; key 0|x IDLETIME 1 FREQ|IDLETIME|x 1")
        damage = self.random.choice([lambda p: p] * 8 + [lambda p: p[:-1] + chr(ord(p[-1]) ^ 1), lambda p: p[:5]])
        got = self.node.send(["RESTORE", key, ttl, damage(theirs[1]), *options])[0]
        want = self.reference.send(["RESTORE", key, ttl, damage(ours[1]), *options])[0]
        if got != want:
            raise Difference(f"RESTORE {key} {ttl} {options} after {command}\n  kvd   {got}\n  Redis {want}")
        self.compare(*reads_of(key))
        if got[0] == "+":
            self.covered.update(["dump", "restore"])

    def listing_script(self):
        if self.generator.is_one_partition():
            args = self.generator.command("2 key key pattern; 2 key key * TYPE type")
            self.compare(["EVAL", self.random.choice(LISTING_SCRIPTS), *args])

    def shared_command(self):
        """Returns a command that Redis can queue."""
        while (command := self.generator.data_command())[0] == "DELIFEQ":
            pass
        return command

    def transaction(self):
        body = [self.shared_command() for _ in range(self.random.randint(0, 5))]
        extra = self.random.choice([[]] * 9 + [[["GET"]], [["EVAL", RELAY, "0", "PING"]]])
        if self.random.random() < 0.1:
            body = [["SELECT", "1"], *body, ["SELECT", self.generator.db]]
        self.compare(["MULTI"], *body, *extra, [self.random.choice(["EXEC"] * 9 + ["DISCARD"])])

    def collection_transaction(self):
        """Changes the same few collections repeatedly, between commands that need their stored form."""
        kind, key = self.random.choice([(LISTS, "list"), (SORTED_SETS, "zset"), (LARGE_SORTED_SETS, "bigzset")])
        others = f"EXPIRE {key} seconds; TTL|PERSIST|EXISTS|GET|DEL {key}; COPY {key} {key} REPLACE"
        body = [self.generator.command(self.random.choice([kind] * 4 + [others])) for _ in range(15)]
        self.compare(["MULTI"], *body, ["EXEC"])

    def cross_page_limits(self):
        """Grows a sorted set beyond a single value, which also lets a cluster use pages, and shrinks it again."""
        names = [f"{i:0200}" for i in range(6000)]
        read = [["ZCARD", "z"], ["ZRANGE", "z", "-50", "-1", "WITHSCORES"], ["ZRANK", "z", names[5990]],
                ["ZRANGEBYLEX", "z", "(" + names[3000], "+", "LIMIT", "70", "70"]]
        for at in range(0, len(names), 200):
            self.compare(["ZADD", "z", *(a for name in names[at:at + 200] for a in ("0", name))], *read)
        for at in [*range(150, len(names), 200), -1]:
            self.compare(["ZREMRANGEBYLEX", "z", "-", "[" + names[at]], *read)

    def watch(self):
        g = self.generator
        self.compare(g.command("WATCH key key big bigset bigzset set set zset zset list list"))
        change = g.command(self.random.choice([
            "SET key value; DEL key|big; HSET key|big field value; GET key; INCR key; EXPIRE key 777777",
            SETS, LARGE_SETS, SORTED_SETS, LARGE_SORTED_SETS, LISTS]))
        self.compare(["SELECT", g.db], change, pair=self.intruders)
        self.compare(["MULTI"], self.shared_command(), ["EXEC"])

    def script(self):
        g, script = self.generator, self.random.choice(SCRIPTS)
        args = g.command("2 key key value value")
        suffix = self.random.choice(["", "", "_RO"])
        if self.random.random() < 0.5:
            self.compare(["EVAL" + suffix, script, *args])
            return
        digest = self.compare(["SCRIPT", "LOAD", script])[0][1]
        if self.random.random() < 0.1:
            self.compare(["SCRIPT", "FLUSH"])
        self.compare(["EVALSHA" + suffix, digest, *args])

    def relay(self):
        command = self.shared_command()
        keys = self.node.send(["COMMAND", "GETKEYS", *command])[0]
        keys = [key for _, key in keys[1]] if keys[0] == "*" and self.random.random() < 0.7 else []
        self.compare(["EVAL", RELAY, str(len(keys)), *keys, *command])

    def scan(self):
        head = self.generator.command("SCAN; HSCAN key|big; SSCAN set|bigset; ZSCAN zset|bigzset")
        more = {"SCAN": "; COUNT 3; TYPE type", "HSCAN": "; COUNT 500 NOVALUES"}.get(head[0], "")
        options = self.generator.command("COUNT 1000; MATCH *1* COUNT 100" + more)
        width = 2 if head[0] in ("HSCAN", "ZSCAN") and "NOVALUES" not in options else 1

        def collect(connection):
            cursor, found = "0", set()
            while True:
                kind, reply = connection.send([*head, cursor, *options])[0]
                if kind == "-":
                    return {reply}
                cursor, page = reply[0][1], strings(reply[1])
                if head[0] == "ZSCAN":  # the notation of Redis depends on its encoding of the key
                    page[1::2] = map(float, page[1::2])
                found.update(tuple(page[i:i + width]) for i in range(0, len(page), width))
                if cursor == "0":
                    return found

        if difference := collect(self.node) ^ collect(self.reference):
            raise Difference(f"{head + options}: only one server returns {difference!r:.300}")
        self.covered.add(head[0].lower())

    def session(self):
        db = self.generator.db = self.random.choice(DATABASES + ["0", "16"])
        self.on_all_nodes(["RESET"], ["HELLO", self.random.choice("23")], ["SELECT", db], ["SELECT", "32"])

    def flush(self):
        self.compare([self.random.choice(["FLUSHDB", "FLUSHALL"])])

    def run(self, steps):
        self.compare(["FLUSHALL"])
        self.cross_page_limits()
        for self.position in range(steps):
            self.step()
        for db in DATABASES:
            for _, key in self.compare(["SELECT", db], ["KEYS", "*"])[1][1]:
                self.compare(*reads_of(key))
            self.compare(["FLUSHDB"], ["DBSIZE"])
        self.compare(["QUIT"])


def compare_with(reference):
    probe, failed = Connection(reference), False
    version = probe.send(["HELLO"])[0][1][3][1]
    if int(version.split(".")[0]) < 8:  # older ones lack options, and format scores differently
        sys.exit(f"FAIL the reference is Redis {version}: set REDIS_SERVER to Redis 8 or later")
    missing = {name for name, command in RECENT.items() if probe.send(command.split())[0][0] == "-"}
    if missing:
        print(f"skip Redis {version} lacks {' '.join(sorted(missing))}")
    steps = int(os.environ.get("STEPS", 4000))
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
                               "--save", "", "--databases", "32"], cwd=directory, stdout=subprocess.DEVNULL)
    try:
        while not os.path.exists(path) and server.poll() is None:
            time.sleep(0.05)
        sys.exit(compare_with(path))
    finally:
        server.kill()
