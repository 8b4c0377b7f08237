// What the checks of both clients for Node.js share.
let failed = false;

exports.check = (name, isGood, seen = '') => {
  failed ||= !isGood;
  console.log(isGood ? 'ok  ' : 'FAIL', name, isGood ? '' : seen);
};
exports.sleep = (ms) => new Promise((done) => setTimeout(done, ms));
exports.once = (seen, names) => [...seen].sort().join() === [...names].sort().join();
exports.finish = (error) => {
  if (error) exports.check('all checks', false, error);
  process.exit(failed ? 1 : 0);
};
exports.release = `
  if redis.call("get", KEYS[1]) == ARGV[1] then
    return redis.call("del", KEYS[1])
  else
    return 0
  end`;

// keyspace checks that SCAN, KEYS, DBSIZE and FLUSHDB, sent to each primary, cover every key once.
// scan returns an async iterator over the pages of one node.
exports.keyspace = async (name, c, primaries, scan) => {
  const each = async (fn) => (await Promise.all((await primaries()).map(fn))).flat();
  const flush = () => each((n) => (n.flushdb ? n.flushdb() : n.flushDb()));
  const names = Array.from({ length: 300 }, (_, i) => `all:${i}`);
  await flush();
  for (const n of names) await c.set(n, 'v');
  const seen = await each(async (n) => {
    const all = [];
    for await (const keys of scan(n)) all.push(...keys);
    return all;
  });
  exports.check(`${name}, SCAN`, exports.once(seen, names), seen.length);
  exports.check(`${name}, KEYS`, exports.once(await each((n) => n.keys('*')), names));
  const sizes = await each((n) => (n.dbsize ? n.dbsize() : n.dbSize()));
  exports.check(`${name}, DBSIZE`, sizes.reduce((a, b) => a + b) === names.length, sizes);
  await flush();
  const values = await Promise.all(names.map((n) => c.get(n)));
  exports.check(`${name}, FLUSHDB`, values.every((v) => v === null));
};

// dies writes while the node at addr dies, and reads what it was told is written.
exports.dies = async (addr, set, get) => {
  const victim = process.env.PIDS.split(',')[process.env.CLUSTER.split(',').indexOf(addr)];
  const kept = [];
  let late = 0;
  for (let i = 0, end = Date.now() + 20000; late < 500 && Date.now() < end; i++) {
    if (i === 200) process.kill(Number(victim), 'SIGKILL');
    try {
      await set(`d:${i}`, String(i));
      kept.push(i);
      if (i > 200) late++;
    } catch {
      await exports.sleep(50);
    }
  }
  exports.check('goes on when a node dies', late === 500, late);
  const values = await Promise.all(kept.map((i) => get(`d:${i}`)));
  exports.check('nothing is lost', values.every((v, n) => v === String(kept[n])));
};
