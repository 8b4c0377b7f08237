<?php
// Checks of PHP's memcached extension, with the default settings of its session handler: see run.

if ($argc > 1) { // one request of a web application; its arguments are the session and an action
    session_id($argv[1]);
    session_start() or exit(1);
    if ($argv[2] === 'count') {
        $_SESSION['visits'] = ($_SESSION['visits'] ?? 0) + 1;
    } elseif ($argv[2] === 'regenerate') {
        session_regenerate_id(true);
        exit(session_id());
    } elseif ($argv[2] === 'destroy') {
        session_destroy();
    }
    exit((string) ($_SESSION['visits'] ?? 'none'));
}

$failed = false;

function check(string $name, $seen, $want): void
{
    $GLOBALS['failed'] |= $seen !== $want;
    echo $seen === $want ? "ok   $name\n" : "FAIL $name " . substr(json_encode($seen), 0, 300) . "\n";
}

function request(string $servers, string $session, string $action)
{
    $words = [PHP_BINARY, '-d', 'session.save_handler=memcached', '-d', "session.save_path=$servers", __FILE__,
        $session, $action];
    return popen(implode(' ', array_map('escapeshellarg', $words)), 'r');
}

foreach (['one node' => getenv('MEMCACHED'), 'three nodes' => getenv('MEMCACHED_CLUSTER')] as $name => $servers) {
    $id = bin2hex(random_bytes(13));
    $ask = fn ($id, $action) => stream_get_contents(request($servers, $id, $action));
    check("$name, a session", [$ask($id, 'count'), $ask($id, 'count'), $ask($id, 'read')], ['1', '2', '2']);
    array_map('stream_get_contents', array_map(fn () => request($servers, $id, 'count'), range(1, 3)));
    check("$name, concurrent requests lock the session", $ask($id, 'read'), '5');
    $next = $ask($id, 'regenerate');
    check("$name, a new session ID", [$ask($next, 'read'), $ask($id, 'read')], ['5', 'none']);
    $ask($next, 'destroy');
    check("$name, logout", $ask($next, 'read'), 'none');

    $m = new Memcached();
    $m->setOptions([Memcached::OPT_BINARY_PROTOCOL => true, Memcached::OPT_TCP_NODELAY => true,
        Memcached::OPT_PREFIX_KEY => $id]);
    $m->addServers(array_map(fn ($server) => explode(':', $server), explode(',', $servers)));
    $values = ['text' => 'grüße', 'number' => 42, 'list' => [1, ['a' => null]], 'large' => str_repeat('v', 100000)];
    $m->setMulti($values);
    check("$name, binary, values keep their types", $m->getMulti(array_keys($values), Memcached::GET_PRESERVE_ORDER),
        $values);
    $cas = $m->get('number', null, Memcached::GET_EXTENDED)['cas'];
    check("$name, binary, cas", [$m->cas($cas, 'number', 1), $m->cas($cas, 'number', 2)], [true, false]);
    check("$name, binary, counters", [$m->increment('n', 1, 10, 0), $m->increment('n', 5)], [10, 15]);
}
exit($failed ? 1 : 0);
