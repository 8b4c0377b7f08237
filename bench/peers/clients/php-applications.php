<?php
// Checks of phpredis sessions and Symfony Cache on the cluster: see run.
// Each has one address. A second instance uses another node, and must see the same data.
require 'Symfony/Component/Cache/autoload.php';

use Symfony\Component\Cache\Adapter\RedisAdapter;

$nodes = explode(',', getenv('CLUSTER'));
$failed = false;
ob_start(); // a session cannot start after output

function check($name, $got, $want) {
    $GLOBALS['failed'] = $GLOBALS['failed'] || $got !== $want;
    echo $got === $want ? "ok   $name\n" : "FAIL $name: " . json_encode($got) . "\n";
}
// Both libraries report a failed command only as a warning.
set_error_handler(fn ($level, $message) => check('no warning', $message, ''), E_ALL & ~E_DEPRECATED);

$redis = RedisAdapter::createConnection("redis://$nodes[2]");
$redis->flushAll();
ini_set('session.save_handler', 'redis');
foreach ([0, 1] as $isLocking) {
    ini_set('redis.session.locking_enabled', $isLocking);
    $seen = [];
    foreach ($nodes as $node) {
        ini_set('session.save_path', "tcp://$node");
        session_id("visitor$isLocking");
        session_start();
        $seen[] = $_SESSION['views'] = ($_SESSION['views'] ?? 0) + 1;
        $seen[] = count($redis->keys('*_LOCK'));
        session_write_close();
    }
    session_start();
    session_destroy();
    check('phpredis, sessions' . ($isLocking ? ' with locking' : ''), [$seen, $redis->keys('*')],
        [[1, $isLocking, 2, $isLocking, 3, $isLocking], []]);
}

[$a, $b] = array_map(
    fn ($node) => new RedisAdapter(RedisAdapter::createConnection("redis://$node"), 'app', 3600),
    $nodes);
check('Symfony Cache, get', [$a->get('f', fn () => 1), $b->get('f', fn () => 2)], [1, 1]);
$names = array_map(fn ($i) => "k$i", range(1, 60));
$hits = fn ($cache) => count(array_filter([...$cache->getItems($names)], fn ($i) => $i->isHit()));
foreach ($a->getItems($names) as $item) {
    $a->saveDeferred($item->set(['n' => $item->getKey()]));
}
check('Symfony Cache, many keys', [$a->commit(), $hits($b)], [true, 60]);
check('Symfony Cache, clear', [$b->clear(), $hits($a)], [true, 0]);
exit((int) $failed);
