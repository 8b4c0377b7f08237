<?php
// Checks of phpredis sessions, Symfony and Laravel: see run.
// Each has one address. A second instance uses another node, and must see the same data.
require 'Illuminate/Cache/autoload.php';
require 'Illuminate/Container/autoload.php';
require 'Illuminate/Redis/autoload.php';
require 'Symfony/Component/Cache/autoload.php';
require 'Symfony/Component/Lock/autoload.php';
require 'Symfony/Component/Semaphore/autoload.php';

use Illuminate\Redis\RedisManager;
use Symfony\Component\{Lock, Semaphore};
use Symfony\Component\Cache\Adapter\{RedisAdapter, RedisTagAwareAdapter};

$nodes = explode(',', getenv('CLUSTER'));
$failed = false;
ob_start(); // a session cannot start after output

function check($name, $got, $want) {
    $GLOBALS['failed'] = $GLOBALS['failed'] || $got !== $want;
    echo $got === $want ? "ok   $name\n" : "FAIL $name: " . json_encode($got) . "\n";
}
// phpredis and Symfony Cache report a failed command only as a warning.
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

function laravelRedis($node) {
    [$host, $port] = explode(':', $node);
    return new RedisManager(new Illuminate\Container\Container(), 'phpredis',
        ['default' => compact('host', 'port')]);
}

function laravelTags($where, $nodes) {
    [$a, $b] = array_map(fn ($node) => new Illuminate\Cache\Repository(
        new Illuminate\Cache\RedisStore(laravelRedis($node), 'laravel')), $nodes);
    $redis = laravelRedis($nodes[2]);
    foreach (range(1, 60) as $i) {
        $a->tags(['people', 'artists'])->put("artist$i", $i, 600);
    }
    $a->tags(['people', 'authors'])->forever('author', 'Anne');
    // A flush also renames the tag, so only the keys show whether it has deleted the entries.
    $state = fn () => [$b->tags(['people', 'artists'])->get('artist7'), count($redis->keys('*:artist[0-9]*')),
        $b->tags(['people', 'authors'])->get('author'), count($redis->keys('*:author'))];
    $seen = [$state()];
    foreach (['artists', 'people'] as $tag) {
        $a->tags($tag)->flush();
        $seen[] = $state();
    }
    check("Laravel, cache tags, $where", $seen, [['7', 60, 'Anne', 1], [null, 0, 'Anne', 1], [null, 0, null, 0]]);
}

// Since version 10, a tag is a sorted set. This one is larger than a value of a cluster.
function laravelLargeTag($where, $nodes) {
    [$a, $b] = array_map(fn ($node) => new Illuminate\Cache\Repository(
        new Illuminate\Cache\RedisStore(laravelRedis($node), 'laravel')), $nodes);
    $redis = laravelRedis($nodes[2]);
    foreach (range(1, 2500) as $i) {
        $a->tags('products')->put(str_pad("product$i", 450, '-'), $i, 600);
    }
    $tag = $a->getPrefix() . 'tag:products:entries';
    $seen = [$redis->zcard($tag), $redis->ttl($tag)];
    $b->tags('products')->flush();
    $seen[] = count($redis->keys('*product*'));
    check("Laravel 10 or later, large tag, $where", $seen, [2500, -1, 0]);
}

function laravelFunnel($where, $nodes) {
    $enter = function ($depth) use (&$enter, $nodes) {
        return laravelRedis($nodes[$depth % 3])->funnel('report')->limit(2)->block(0)
            ->then(fn () => $depth < 5 ? $enter($depth + 1) : 'not limited', fn () => $depth);
    };
    check("Laravel, funnel, $where", [$enter(0), $enter(0)], [2, 2]);
}

function symfonyTags($where, $nodes) {
    if (getenv('AS_CACHE') && !str_starts_with(getenv('AS_CACHE'), 'never')) {
        echo "skip Symfony Cache, tags, $where: the adapter refuses every allkeys policy\n";
        return;
    }
    $connect = fn ($node) => RedisAdapter::createConnection("redis://$node");
    [$a, $b] = array_map(fn ($node) => new RedisTagAwareAdapter($connect($node), 'tagged'), $nodes);
    $redis = $connect($nodes[2]);
    $names = array_map(fn ($i) => "k$i", range(1, 60));
    foreach ($names as $i => $name) {
        $a->saveDeferred($a->getItem($name)->set($i)->tag(['all', $i % 3 ? 'common' : 'rare']));
    }
    $hits = fn () => count(array_filter([...$b->getItems($names)], fn ($item) => $item->isHit()));
    $seen = [$a->commit(), $hits(), $b->deleteItem('k1'), $hits(), $a->invalidateTags(['rare']), $hits(),
        $a->invalidateTags(['all', 'common']), $hits(), $redis->keys('*tagged*')];
    check("Symfony Cache, tags, $where", $seen, [true, 60, true, 59, true, 40, true, 0, []]);
}

function symfonyLock($where, $nodes) {
    [$a, $b, $c] = array_map(fn ($node) => (new Lock\LockFactory(
        new Lock\Store\RedisStore(RedisAdapter::createConnection("redis://$node"))))->createLock('invoice', 60),
        $nodes);
    $seen = [$a->acquire(), $b->acquire(), $b->acquireRead(), $a->isAcquired()];
    $a->release();
    array_push($seen, $b->acquireRead(), $c->acquireRead(), $a->acquire());
    $c->release();
    $seen[] = $b->acquire();
    check("Symfony Lock, exclusive and shared, $where", $seen, [true, false, false, true, true, true, false, true]);
    $b->refresh(1);
    usleep(1_200_000);
    check("Symfony Lock, expiry, $where", [$a->acquire(), $b->isAcquired()], [true, false]);
}

function symfonySemaphore($where, $nodes) {
    [$a, $b, $c] = array_map(fn ($node) => (new Semaphore\SemaphoreFactory(
        new Semaphore\Store\RedisStore(RedisAdapter::createConnection("redis://$node"))))
        ->createSemaphore('printers', 5, 2), $nodes);
    $seen = [$a->acquire(), $b->acquire(), $c->acquire()];
    $b->refresh();
    $a->release();
    array_push($seen, $c->acquire(), $a->acquire());
    check("Symfony Semaphore, $where", $seen, [true, true, false, true, false]);
}

foreach (['one node' => array_fill(0, 3, getenv('ONE')), 'three nodes' => $nodes] as $where => $addresses) {
    RedisAdapter::createConnection("redis://$addresses[0]")->flushAll();
    foreach (['laravelTags', 'laravelLargeTag', 'laravelFunnel', 'symfonyTags', 'symfonyLock', 'symfonySemaphore'] as $run) {
        try {
            $run($where, $addresses);
        } catch (Exception $e) {
            check("$run, $where", [$e->getMessage(), $e->getPrevious()?->getMessage()], 'no error');
        }
    }
}
exit((int) $failed);
