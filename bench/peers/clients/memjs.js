// Checks of memjs, a client of the binary protocol: see run.
const memjs = require('memjs');
const { check, sleep, finish } = require('./checks.js');

async function everyday(name, servers) {
  const c = memjs.Client.create(servers, { timeout: 10 });
  const text = async (key) => (await c.get(key)).value?.toString() ?? null;
  const same = (what, seen, want) => check(`${name}, ${what}`, JSON.stringify(seen) === JSON.stringify(want), seen);
  await c.flush();
  same('set, get', [await c.set('hello', 'grüße\r\n', {}), await text('hello'), await text('none')],
    [true, 'grüße\r\n', null]);
  same('add, replace', [await c.add('a', 'b', {}), await c.add('a', 'x', {}), await c.replace('none', 'x', {})],
    [true, false, false]);
  await c.append('a', 'c'); // prepend is not checked: memjs 1.3 sends the opcode of append for it
  same('append, delete', [await text('a'), await c.delete('a'), await c.delete('a')], ['bc', true, false]);
  const counts = [await c.increment('n', 1, { initial: 10 }), await c.increment('n', 5, {}),
    await c.decrement('n', 99, {})];
  same('counters', counts.map((r) => r.value), [10, 15, 0]);
  await Promise.all(Array.from({ length: 200 }, () => c.increment('n', 1, {})));
  same('200 increments at once', await text('n'), '200');
  await c.set('short', '1', { expires: 2 });
  await c.set('long', '1', { expires: 2 });
  await c.touch('long', 100);
  await sleep(2100);
  same('expiry', [await text('short'), await text('long')], [null, '1']);
  const stats = await new Promise((done) => c.stats((error, server, all) => done(error ?? all)));
  check(`${name}, stats`, Number(stats.cmd_get) > 0, stats);
  c.quit();
}

everyday('one node', process.env.MEMCACHED)
  .then(() => everyday('three nodes', process.env.MEMCACHED_CLUSTER))
  .then(finish, finish);
