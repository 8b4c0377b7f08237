"""Migrates a real redis-server that is being written to with RedisShake, and compares the data: see run.

REDIS_SHAKE is a checkout or a git address, and VERSION (default v4.2.0) a tag. REDIS_SERVER names
the source program. Both live modes are tested: sync_reader acts as a replica and sends ordinary
commands, and scan_reader sends RESTORE for each key, and again whenever the key changes.
"""

import collections
import contextlib
import os
import random
import re
import subprocess
import sys
import tempfile
import time

from resp import Connection, pairs, strings

READERS = {"sync_reader": "", "scan_reader": "ksn = true\ncount = 100"}
CONFIGURATION = """
[{reader}]
address = "{source}"
{options}

[redis_writer]
address = "{target}"

[filter]
function = '''
-- Redis 8 replicates HINCRBYFLOAT as HSETEX, which kvd lacks.
if ARGV[1] == "HSETEX" and ARGV[3] == "KEEPTTL" then ARGV = {{"HSET", ARGV[2], unpack(ARGV, 6)}} end
shake.call(DB == 1 and 16 or DB, ARGV)
'''

[advanced]
rdb_restore_command_behavior = "rewrite"
target_redis_proto_max_bulk_len = 1_000_000
log_level = "debug"  # only so that this test can count the commands
"""
# Each database of the source, and its database in kvd. Database 1 receives commands on keys without a
# common hash tag, which a cluster accepts only in a database on one partition.
DATABASES = {"0": "0", "1": "16"}
LARGE_SET_MEMBERS = 1000  # of 4,000 bytes each, which is more than a cluster commits in one command

# In each template, a word such as "set:" is the prefix of a key, and "?" is a small number.
WRITES = """SET string: ?; SET string: ? EX 9000; APPEND string: ?; INCR counter:; INCRBYFLOAT float: 0.25
HSET hash: ? ? ? ?; HINCRBY hash: n ?; HINCRBYFLOAT hash: x 0.25; SADD set: ? ? m; ZADD zset: ? ? 0.1 ?
ZINCRBY zset: 1.5 ?; RPUSH list: ? ?; LPUSH list: ?; LTRIM list: 0 20
EXPIRE string:|hash:|set:|zset:|list: 7000; PERSIST string:|hash:|set:|zset:|list:"""
# scan_reader can send the DEL of a key before an older RESTORE of it, also if the target is Redis.
# So only sync_reader is tested with the commands that can delete a key.
REMOVALS = "; HDEL hash: ?; SREM set: ?; SPOP set:; ZPOPMIN zset:; LPOP list:; DEL string:|hash:|set:|zset:|list:"
MULTI_KEY_WRITES = "; SMOVE set: set: ?; SUNIONSTORE set: set: set:; LMOVE list: list: LEFT RIGHT"
READS = {"string": "GET", "hash": "HGETALL", "set": "SMEMBERS", "zset": "ZRANGE 0 -1 WITHSCORES", "list": "LRANGE 0 -1"}
rng = random.Random(1)


class Failure(Exception):
    pass


@contextlib.contextmanager
def running(command, **options):
    process = subprocess.Popen(command, **options)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def send(connection, *commands):
    replies = connection.send(*commands)
    if errors := [text for kind, text in replies if kind == "-"]:
        raise Failure(errors[0])
    return [strings(reply) for reply in replies]


def argument(word):
    word = rng.choice(word.split("|"))
    if word == "?":
        return str(rng.randrange(30))
    return f"{word}{rng.randrange(100)}" if word.endswith(":") else word


def write(source, count, may_delete):
    for db in DATABASES:
        deleting = REMOVALS + (MULTI_KEY_WRITES if db == "1" else "")
        templates = re.split("[;\n]", WRITES + (deleting if may_delete else ""))
        send(source, ["SELECT", db], *([*map(argument, rng.choice(templates).split())] for _ in range(count)))
    return count * len(DATABASES)


def contents(connection, databases):
    """Returns the type, the value and the expiry of each key."""
    found = {}
    for position, db in enumerate(databases):
        keys = send(connection, ["SELECT", db], ["KEYS", "*"])[1]
        for key, (kind,) in zip(keys, send(connection, *(["TYPE", key] for key in keys))):
            name, *options = READS[kind].split()
            value, (expiry,) = send(connection, [name, key, *options], ["PEXPIRETIME", key])
            value = {"hash": dict(pairs(value)), "set": set(value)}.get(kind, value)
            found[position, key] = kind, value, int(expiry)
    return found


def compare(source, target, max_delay):
    """Returns the number of keys, the number that expire, and the largest difference of an expiry."""
    want, got = contents(source, DATABASES), contents(target, DATABASES.values())
    if want.keys() != got.keys():
        raise Failure(f"only Redis has {want.keys() - got.keys()}, and only kvd {got.keys() - want.keys()}")
    delays = []
    for key, (kind, value, expiry) in want.items():
        if got[key][:2] != (kind, value):
            raise Failure(f"{key} is {got[key]!r:.200}, not {want[key]!r:.200}")
        # RedisShake sends the remaining time, so an expiry is late by the time that its command has waited.
        delay = got[key][2] - expiry
        if not -10 <= delay <= max_delay:
            raise Failure(f"{key} expires at {got[key][2]}, not {expiry}")
        if expiry > 0:
            delays.append(delay)
    return len(want), len(delays), max(delays)


def migrate(shake, reader, source, target):
    """Writes until RedisShake has copied the large set and three more markers, and then waits for it."""
    writes, deadline = 0, time.monotonic() + 600
    may_delete = reader == "sync_reader"
    # scan_reader starts to scan before it has subscribed to changes, and can miss a write in between.
    while reader == "scan_reader" and shake.poll() is None and send(source, ["PUBSUB", "NUMPAT"]) == [["0"]]:
        time.sleep(0.01)

    def wait_for(command, want, writes_per_step):
        nonlocal writes
        while send(target, ["SELECT", "0"], command)[1] != [want]:
            if shake.poll() is not None or time.monotonic() > deadline:
                raise Failure("RedisShake has stopped or is stuck")
            writes += write(source, writes_per_step, may_delete)
            time.sleep(0.1)

    def catch_up(marker, writes_per_step):
        send(source, ["SELECT", "0"], ["SET", "marker", marker])
        wait_for(["GET", "marker"], marker, writes_per_step)

    wait_for(["SCARD", "large"], str(LARGE_SET_MEMBERS), 5)
    for marker in "123":
        writes += write(source, 300, may_delete)
        catch_up(marker, 5)
    catch_up("end", 0)
    return writes


def test(program, reader, nodes, directory):
    address = f"127.0.0.1:{int(os.environ['ONE'].split(':')[1]) + 43}"
    with open(f"{directory}/shake.toml", "w") as file:
        file.write(CONFIGURATION.format(reader=reader, options=READERS[reader], source=address, target=nodes[0]))
    server = [os.environ.get("REDIS_SERVER", "redis-server"), "--bind", "127.0.0.1", "--port", address.split(":")[1],
              "--save", "", "--notify-keyspace-events", "AE", "--repl-diskless-sync-delay", "0"]
    with running(server, cwd=directory, stdout=subprocess.PIPE, text=True) as redis:
        if not any("Ready to accept" in line for line in redis.stdout):
            raise Failure("redis-server did not start")
        source, target = Connection(address), Connection(nodes[-1])
        send(target, ["FLUSHALL"])
        send(source, ["SADD", "large", *(rng.randbytes(2000).hex() for _ in range(LARGE_SET_MEMBERS))],
             ["EXPIRE", "large", "8000"])
        write(source, 1500, may_delete=True)
        start = time.monotonic()
        with open(f"{directory}/output", "w+", errors="replace") as output:
            try:
                with running([program, "shake.toml"], cwd=directory, stdout=output, stderr=output) as shake:
                    writes = migrate(shake, reader, source, target)
            except Failure as failure:
                output.seek(0)
                raise Failure(failure, [line[:400] for line in output if "ERR" in line][:1]) from None
            output.seek(0)
            sent = collections.Counter(re.findall(r"send cmd\. cmd=\[(\w+)", output.read()))
        seconds = time.monotonic() - start
        keys, expiring, delay = compare(source, target, seconds * 1000)
    if reader == "scan_reader" and sent["RESTORE"] < keys - 1:  # all except the large set
        raise Failure(f"only {sent['RESTORE']} RESTORE commands for {keys} keys")
    return (f"{keys} keys are equal after {seconds:.0f} s, {writes} concurrent writes and "
            f"{sent['RESTORE']} RESTORE commands; {expiring} expiry times are late by at most {delay} ms")


failed = False
with tempfile.TemporaryDirectory() as checkout:
    subprocess.run(["git", "-c", "advice.detachedHead=false", "clone", "-q", "--branch",
                    os.environ.get("VERSION", "v4.2.0"), os.environ["REDIS_SHAKE"], checkout], check=True)
    subprocess.run(["go", "build", "./cmd/redis-shake"], cwd=checkout, check=True)
    for where, nodes in ("one node", [os.environ["ONE"]]), ("three nodes", os.environ["CLUSTER"].split(",")):
        for reader in READERS:
            with tempfile.TemporaryDirectory() as directory:
                try:
                    print(f"ok   {where}, {reader}: {test(f'{checkout}/redis-shake', reader, nodes, directory)}", flush=True)
                except Failure as failure:
                    failed = True
                    print(f"FAIL {where}, {reader}: {str(failure):.800}", flush=True)
sys.exit(failed)
