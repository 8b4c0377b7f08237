"""Checks of redis-py: see run."""

import os
import signal
import sys
import threading
import time

import redis
from redis.cluster import ClusterNode, RedisCluster

failed = False


def check(name, is_good, seen=""):
    global failed
    failed = failed or not is_good
    print("ok  " if is_good else "FAIL", name, "" if is_good else seen, flush=True)


host, port = os.environ["ONE"].split(":")
r = redis.Redis(host=host, port=int(port), decode_responses=True)
r.flushall()
check("connects, version " + redis.__version__, r.ping() and r.set("k", "v") and r.get("k") == "v")

with r.pipeline() as p:
    for i in range(1000):
        p.set(f"scan:{i}", i)
    check("a pipeline in MULTI", p.execute() == [True] * 1000)
check("SCAN", sorted(r.scan_iter("scan:*")) == sorted(f"scan:{i}" for i in range(1000)))

r.set("short", 1, px=50)
time.sleep(0.1)
check("expiry", r.get("short") is None and 0 < r.ttl("k") + 2 <= 1)

lock, other = r.lock("lock", timeout=10), r.lock("lock", timeout=10)
took = lock.acquire(), other.acquire(blocking=False)
check("Lock", took == (True, False) and lock.extend(5) and lock.reacquire())
lock.release()
check("Lock, released", other.acquire(blocking=False) and other.owned())


def count():
    for _ in range(100):
        r.incr("counter")


threads = [threading.Thread(target=count) for _ in range(10)]
[t.start() for t in threads], [t.join() for t in threads]
check("a counter of 10 threads", r.get("counter") == "1000", r.get("counter"))


def moves(p):
    n = int(p.get("counter"))
    p.multi()
    p.set("counter", n + 1)


check("WATCH", r.transaction(moves, "counter") == [True] and r.get("counter") == "1001")


def check_keyspace(name, c, **where):
    """SCAN, KEYS, DBSIZE and FLUSHDB cover every key exactly once."""
    names = [f"all:{i:03}" for i in range(300)]
    c.flushdb()
    for n in names:
        c.set(n, "v")
    check(name + ", SCAN", sorted(c.scan_iter()) == names)
    check(name + ", KEYS", sorted(c.keys(**where)) == names)
    check(name + ", DBSIZE", c.dbsize(**where) == len(names), c.dbsize(**where))
    check(name + ", FLUSHDB", c.flushdb() and not any(c.get(n) for n in names))


addrs = os.environ["CLUSTER"].split(",")
check_keyspace("one address", redis.Redis.from_url("redis://" + addrs[0], decode_responses=True))
c = RedisCluster(startup_nodes=[ClusterNode(*n.split(":")) for n in addrs], decode_responses=True)
check("cluster mode", len(c.get_nodes()) == 3, c.get_nodes())
check_keyspace("cluster mode", c, target_nodes=RedisCluster.PRIMARIES)
victim = os.environ["PIDS"].split(",")[addrs.index(c.get_primaries()[0].name)]

kept, late, end = [], 0, time.time() + 20
for i in range(100000):
    if i == 200:
        os.kill(int(victim), signal.SIGKILL)
    try:
        c.set(f"d:{i}", i)
        kept.append(i)
        late += i > 200
    except redis.RedisError:
        time.sleep(0.05)
    if late == 500 or time.time() > end:
        break
check("goes on when a node dies", late == 500, late)
check("nothing is lost", all(c.get(f"d:{i}") == str(i) for i in kept))
check_keyspace("cluster mode, a node is down", c, target_nodes=RedisCluster.PRIMARIES)
sys.exit(failed)
