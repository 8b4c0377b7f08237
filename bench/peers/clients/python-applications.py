"""Checks of caches and a rate limiter for Python: see run.

Each library has one address. A second instance uses another node, and must see the same data.
"""

import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import cachelib
import redis
from django.conf import settings
from django.core.cache import caches
from dogpile.cache import make_region
from flask import Flask
from flask_limiter import Limiter

NODES = os.environ["CLUSTER"].split(",")
VALUES = {f"k{i}": {"n": i} for i in range(60)}
failed = False


def check(name, got, want):
    global failed
    failed = failed or got != want
    print(f"ok   {name}" if got == want else f"FAIL {name}: {got}, not {want}", flush=True)


def dogpile():
    regions = [
        make_region().configure("dogpile.cache.redis", arguments={
            "url": f"redis://{node}", "redis_expiration_time": 7200,
            "distributed_lock": True, "thread_local_lock": False})
        for node in NODES
    ]
    created = []

    def create():
        created.append(1)
        time.sleep(0.2)
        return "value"

    with ThreadPoolExecutor(6) as pool:
        got = set(pool.map(lambda region: region.get_or_create("slow", create), regions * 2))
    check("dogpile.cache, one creator under its lock", (got, len(created)), ({"value"}, 1))
    regions[0].set_multi(VALUES)
    check("dogpile.cache, many keys", regions[1].get_multi(VALUES), list(VALUES.values()))


def django():
    def at(url):
        return {"BACKEND": "django_redis.cache.RedisCache", "LOCATION": url,
                "OPTIONS": {"CLIENT_CLASS": "django_redis.client.DefaultClient"}}

    settings.configure(CACHES={"default": at(f"redis://{NODES[0]}/1"),
                               "other": at(f"redis://{NODES[1]}/1"),
                               "zero": at(f"redis://{NODES[2]}/0")})
    a, b, zero = caches["default"], caches["other"], caches["zero"]
    a.set_many(VALUES, timeout=100)
    check("django-redis, database 1", (b.get_many(VALUES), 90 < b.ttl("k1") <= 100), (VALUES, True))
    check("django-redis, database 0 is separate", (zero.get("k1"), zero.keys("*")), (None, []))
    a.set("n", 1)
    check("django-redis, incr and add", (b.incr("n", 2), a.add("n", 0)), (3, False))
    with a.lock("lock", timeout=10):
        is_shared = b.lock("lock").acquire(blocking=False)
    check("django-redis, lock", (is_shared, b.lock("lock").acquire(blocking=False)), (False, True))
    check("django-redis, delete_pattern", (b.delete_pattern("k*"), a.get_many(VALUES)), (60, {}))
    zero.set("n", 5)
    a.clear()
    check("django-redis, clear", (b.get("n"), zero.get("n")), (None, 5))


def flask():
    a, b, _ = (cachelib.RedisCache(*node.split(":"), key_prefix="flask:") for node in NODES)
    a.set_many(VALUES)
    check("cachelib, many keys", b.get_dict(*VALUES), VALUES)
    check("cachelib, add and inc", (a.add("k1", 0), a.inc("n"), b.inc("n")), (False, 1, 2))
    b.clear()
    check("cachelib, clear", a.get_many(*VALUES), [None] * 60)


def limited_site(url):
    app = Flask(__name__)
    limiter = Limiter(lambda: "visitor", app=app, storage_uri=url, strategy="moving-window",
                      default_limits=["20 per minute"])
    app.add_url_rule("/", "index", lambda: "")
    return app, limiter


def flask_limiter():
    for where, nodes in ("one node", [os.environ["ONE"]] * 3), ("three nodes", NODES):
        # reset() calls KEYS in a script, which needs a database on one partition.
        for db in 0, 16:
            apps, limiters = zip(*(limited_site(f"redis://{node}/{db}") for node in nodes))

            def requests():
                with ThreadPoolExecutor(6) as pool:
                    codes = list(pool.map(lambda app: app.test_client().get("/").status_code, apps * 20))
                return codes.count(200), codes.count(429)

            check(f"Flask-Limiter, moving window in database {db}, {where}", requests(), (20, 40))
            if db == 16:
                limiters[1].reset()
                check(f"Flask-Limiter, reset in database {db}, {where}", requests(), (20, 40))


for address in os.environ["ONE"], NODES[0]:
    redis.from_url(f"redis://{address}").flushall()
for run in dogpile, django, flask, flask_limiter:
    try:
        run()
    except redis.RedisError as error:
        check(run.__name__, repr(error), "no error")
sys.exit(failed)
