package redis

import (
	"testing"

	"kvd/cmd/kvd/internal/rdb"
)

// The expected replies in this file are those of Redis 8.8.

func TestScoreThatUnderflowsIsRefused(t *testing.T) {
	story(t, dial(t, serve(t, Options{})), `
		ZADD z 1e-999 a => -ERR value is not a valid float
		ZADD z 0xep-9999 a => -ERR value is not a valid float
		ZUNION 1 z WEIGHTS -1e-999 => -ERR weight value is not a float
		EXISTS z => :0
		ZADD z 0e-999 a -0.00 b 0x0p5 c 5e-324 d => :4
		ZCOUNT z 1e-999 0 => :3`)
}

func TestNegativeZeroIsReturnedButNotStored(t *testing.T) {
	story(t, dial(t, serve(t, Options{})), `
		ZINCRBY z -0 a => "-0"
		ZSCORE z a => "0"
		ZUNION 1 z WEIGHTS -1 WITHSCORES => *["a" "-0"]
		ZUNIONSTORE stored 1 z WEIGHTS -1 => :1
		ZSCORE stored a => "0"`)
}

func TestScoreLimitMayBeginWithWhiteSpace(t *testing.T) {
	story(t, dial(t, serve(t, Options{})), `
		ZADD z 0 a => :1
		ZCOUNT z -1 "\t\n1" => :1
		ZCOUNT z -1 "(\x201" => :1
		ZCOUNT z -1 "\x20" => -ERR min or max is not a float
		ZCOUNT z -1 "1\x20" => -ERR min or max is not a float`)
}

func TestRestoreAcceptsARepeatedOption(t *testing.T) {
	c := dial(t, serve(t, Options{}))
	payload := string(rdb.DumpString([]byte("v")))
	for option, want := range map[string]string{"idletime": "+OK", "FREQ": "-ERR syntax error"} {
		if got := c.send("RESTORE", "k", "0", payload, "IDLETIME", "1", option, "2"); got != want {
			t.Errorf("IDLETIME and %s: %s, want %s", option, got, want)
		}
	}
}
