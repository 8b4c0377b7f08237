// Checks of session stores, caches, rate limiters and locks for Node.js: see run.
// Each library has one address. A second instance uses another node, and must see the same data.
const express = require('express');
const session = require('express-session');
const { createClient } = require('redis');
const { Redis } = require('ioredis');
const { check, sleep, finish } = require('./checks.js');

const urls = process.env.CLUSTER.split(',').map((addr) => `redis://${addr}`);
const names = Array.from({ length: 60 }, (_, i) => `k${i}`);
const connect = (url) => createClient({ url }).connect();
const listen = (app) => new Promise((done) => {
  const server = app.listen(0, '127.0.0.1', () => done(`http://127.0.0.1:${server.address().port}`));
});

async function sessions() {
  const { RedisStore } = await import('connect-redis');
  const stores = await Promise.all(urls.map(async (url) =>
    new RedisStore({ client: await connect(url), prefix: 'myapp:' })));
  const sites = await Promise.all(stores.map((store) => listen(express()
    .use(session({ store, resave: false, saveUninitialized: false, secret: 'keyboard cat' }))
    .get('/', (req, res) => res.json(req.session.views = (req.session.views ?? 0) + 1)))));
  const first = await fetch(sites[0]);
  const headers = { cookie: first.headers.get('set-cookie').split(';')[0] };
  const views = [await first.json()];
  for (const site of sites) views.push(await (await fetch(site, { headers })).json());
  check('connect-redis, a session on each node', views.join() === '1,2,3,4', views);
  await Promise.all(names.map((n) => stores[0].set(n, { cookie: {} })));
  const length = await stores[1].length();
  await stores[2].clear();
  check('connect-redis, length and clear', length === 61 && await stores[0].length() === 0, length);
}

// cache checks two instances of a cache whose absent values are undefined or null.
async function cache(name, a, b) {
  await Promise.all(names.map((n) => a.set(n, { n })));
  await a.set('short', 1, 100);
  await sleep(200);
  check(`${name}, get and expiry`, (await b.get('k7'))?.n === 'k7' && await b.get('short') == null);
  await b.clear();
  const left = (await Promise.all(names.map((n) => a.get(n)))).filter((v) => v != null);
  check(`${name}, clear`, left.length === 0, left.length);
}

async function caches() {
  const { Keyv } = await import('keyv');
  const { default: KeyvRedis } = await import('@keyv/redis');
  const { createCache } = await import('cache-manager');
  const keyv = (url) => new Keyv(new KeyvRedis(url));
  await cache('Keyv', keyv(urls[0]), keyv(urls[1]));
  await cache('cache-manager', ...urls.map((url) => createCache({ stores: [keyv(url)] })));
}

async function flexibleLimiter() {
  const { RateLimiterRedis, RateLimiterRes } = await import('rate-limiter-flexible');
  const clients = {
    ioredis: (url) => ({ storeClient: new Redis(url) }),
    'node-redis': async (url) => ({ storeClient: await connect(url), useRedisPackage: true }),
  };
  for (const [name, options] of Object.entries(clients)) {
    const limiters = await Promise.all(urls.map(async (url) =>
      new RateLimiterRedis({ ...await options(url), points: 20, duration: 60 })));
    const results = await Promise.allSettled(names.map((_, i) => limiters[i % 3].consume(name)));
    const limited = results.filter((r) => r.reason instanceof RateLimiterRes).length;
    const state = await limiters[0].get(name);
    check(`rate-limiter-flexible with ${name}`,
      limited === 40 && state.consumedPoints === 60 && state.msBeforeNext > 0
      && await limiters[1].delete(name) && await limiters[2].get(name) === null,
      [limited, state, results.find((r) => r.reason instanceof Error)?.reason]);
  }
}

async function expressLimiter() {
  const { rateLimit } = await import('express-rate-limit');
  const { RedisStore } = await import('rate-limit-redis');
  const sites = await Promise.all(urls.map(async (url) => {
    const client = await connect(url);
    const store = new RedisStore({ sendCommand: (...args) => client.sendCommand(args) });
    return listen(express().use(rateLimit({ windowMs: 60000, limit: 20, store }))
      .get('/', (req, res) => res.end()));
  }));
  const codes = await Promise.all(names.map(async (_, i) => (await fetch(sites[i % 3])).status));
  const count = (code) => codes.filter((c) => c === code).length;
  check('rate-limit-redis', count(200) === 20 && count(429) === 40, codes);
}

async function semaphores(where, addresses) {
  const { Mutex, Semaphore, MultiSemaphore } = await import('redis-semaphore');
  const clients = addresses.map((url) => new Redis(url));
  const options = { acquireAttemptsLimit: 1, lockTimeout: 60000 };
  const kinds = [
    ['Mutex', 1, (client) => new Mutex(client, 'mutex', options)],
    ['Semaphore', 5, (client) => new Semaphore(client, 'single', 5, options)],
    ['MultiSemaphore', 3, (client) => new MultiSemaphore(client, 'multi', 7, 2, options)],
  ];
  for (const [name, limit, create] of kinds) {
    const holders = [];
    for (let round = 0; round < 2; round++) { // the second one shows that the first has released all
      const all = Array.from({ length: 12 }, (_, i) => create(clients[i % 3]));
      holders.push((await Promise.all(all.map((s) => s.tryAcquire()))).filter(Boolean).length);
      await Promise.all(all.map((s) => s.release()));
    }
    check(`redis-semaphore, ${name}, ${where}`, holders.every((n) => n === limit), holders);
  }
}

async function redlock(where, addresses) {
  const library = require('redlock');
  const Redlock = library.default ?? library; // version 5, or 4
  const [a, b, c] = addresses.map((url) => new Redlock([new Redis(url)], { retryCount: 0 }));
  const isFree = (resources) => b.acquire(resources, 60000).then((lock) => b.release(lock).then(() => true), () => false);
  const lock = await (await a.acquire(['account:1', 'account:2'], 30000)).extend(60000);
  const seen = [await isFree(['account:3', 'account:2']), await isFree(['account:3', 'account:4'])];
  await c.release(lock);
  seen.push(await isFree(['account:1', 'account:2']));
  check(`redlock, two resources, ${where}`, seen.join() === 'false,true,true', seen);
}

async function main() {
  await (await connect(urls[0])).flushAll();
  for (const run of [sessions, caches, flexibleLimiter, expressLimiter]) {
    await run().catch((error) => check(run.name, false, error));
  }
  const deployments = { 'one node': Array(3).fill(`redis://${process.env.ONE}`), 'three nodes': urls };
  for (const [where, addresses] of Object.entries(deployments)) {
    for (const run of [semaphores, redlock]) {
      await run(where, addresses).catch((error) => check(`${run.name}, ${where}`, false, error));
    }
  }
}

main().then(finish, finish);
