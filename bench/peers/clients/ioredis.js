// Checks of ioredis: see run.
const { Redis, Cluster } = require('ioredis');
const { check, sleep, finish, once, dies, keyspace, release } = require('./checks.js');

async function main() {
  const [host, port] = process.env.ONE.split(':');
  const c = new Redis({ host, port });
  await c.flushall();
  check('connects', (await c.set('k', 'v')) === 'OK' && (await c.get('k')) === 'v');

  const names = Array.from({ length: 1000 }, (_, i) => `scan:${i}`);
  const p = c.pipeline();
  names.forEach((n) => p.set(n, n));
  check('a pipeline', (await p.exec()).every(([e, s]) => !e && s === 'OK'));
  const seen = [];
  for await (const keys of c.scanStream({ match: 'scan:*', count: 100 })) seen.push(...keys);
  check('SCAN', once(seen, names));
  check('MULTI', (await c.multi().set('m', '1').incr('m').exec()).join() === ',OK,,2');

  await c.set('short', '1', 'PX', 50);
  await sleep(100);
  check('expiry', (await c.get('short')) === null);

  const take = (who) => c.set('lock', who, 'PX', 10000, 'NX');
  const took = [await take('me'), await take('you')];
  c.defineCommand('free', { numberOfKeys: 1, lua: release });
  check('a lock', took.join() === 'OK,' && (await c.free('lock', 'you')) === 0
    && (await c.free('lock', 'me')) === 1);
  await Promise.all(Array.from({ length: 1000 }, () => c.incr('counter')));
  check('a counter', (await c.get('counter')) === '1000');
  c.disconnect();

  const all = new Cluster(process.env.CLUSTER.split(',').map((n) => `redis://${n}`));
  all.on('error', () => {});
  await all.set('c', 1);
  check('cluster mode', all.nodes().length === 3, all.nodes().length);
  const checkKeys = (name) => keyspace(name, all, () => all.nodes('master'), (n) => n.scanStream());
  await checkKeys('cluster mode');
  const { options } = all.nodes('master')[0];
  await dies(`${options.host}:${options.port}`, (k, v) => all.set(k, v), (k) => all.get(k));
  await checkKeys('cluster mode, a node is down');
}

main().then(finish, finish);
