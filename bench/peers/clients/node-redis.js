// Checks of node-redis: see run.
const { createClient, createCluster } = require('redis');
const { check, sleep, finish, once, dies, keyspace, release } = require('./checks.js');

async function main() {
  const c = createClient({ url: `redis://${process.env.ONE}` });
  c.on('error', () => {});
  await c.connect();
  await c.flushAll();
  check('connects', (await c.set('k', 'v')) === 'OK' && (await c.get('k')) === 'v');

  const names = Array.from({ length: 1000 }, (_, i) => `scan:${i}`);
  const set = await Promise.all(names.map((n) => c.set(n, n)));
  check('a pipeline', set.every((s) => s === 'OK'));
  const seen = [];
  for await (const keys of c.scanIterator({ MATCH: 'scan:*', COUNT: 100 })) seen.push(...keys);
  check('SCAN', once(seen, names));
  check('MULTI', (await c.multi().set('m', '1').incr('m').exec()).join() === 'OK,2');

  await c.set('short', '1', { PX: 50 });
  await sleep(100);
  check('expiry', (await c.get('short')) === null);

  const lock = { NX: true, PX: 10000 };
  const took = [await c.set('lock', 'me', lock), await c.set('lock', 'you', lock)];
  const free = (who) => c.eval(release, { keys: ['lock'], arguments: [who] });
  check('a lock', took.join() === 'OK,' && (await free('you')) === 0 && (await free('me')) === 1);
  await Promise.all(Array.from({ length: 1000 }, () => c.incr('counter')));
  check('a counter', (await c.get('counter')) === '1000');
  c.destroy();

  const rootNodes = process.env.CLUSTER.split(',').map((n) => ({ url: `redis://${n}` }));
  const all = createCluster({ rootNodes });
  all.on('error', () => {});
  await all.connect();
  check('cluster mode', all.masters.length === 1, all.masters.length);
  const primaries = () => Promise.all(all.masters.map((m) => all.nodeClient(m)));
  const checkKeys = (name) => keyspace(name, all, primaries, (n) => n.scanIterator());
  await checkKeys('cluster mode');
  await dies(all.masters[0].address, (k, v) => all.set(k, v), (k) => all.get(k));
  await checkKeys('cluster mode, a node is down');
}

main().then(finish, finish);
