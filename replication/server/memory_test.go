package server

import (
	"errors"
	"strings"
	"testing"

	"kvd/lsm"
)

func TestMemoryPlan(t *testing.T) {
	for total := int64(MinMemory); total < 1<<40; total += total / 7 {
		p := Config{Memory: total}.MemoryPlan()
		// The largest value and its copies must fit the share of large requests.
		if !p.Fits() || p.Requests/4*3 < 3*lsm.MaxValueBytes || p.Engine+2*p.Requests > total ||
			p.Engine+p.Requests/2*3+indexBytes(total) > total/16*15 {
			t.Errorf("%+v", p)
		}
		if total >= 256*mib && p.Memtable < min(total/24, 64*mib) || total >= 4<<30 && p.Cache < total/8 {
			t.Errorf("the engine does not get the spare memory: %+v", p)
		}
		// A request that a released version has admitted must still fit.
		if before := planMemory(total, lsm.Options{}); p.Requests < min(before.Requests, ampleRequestBytes) {
			t.Errorf("%+v has less memory for requests than %+v", p, before)
		}
	}
	if p := (Config{}).MemoryPlan(); p.Cache > 64*mib {
		t.Errorf("an embedded node takes memory that it was not given: %+v", p)
	}
	if p := planMemory(16<<30, lsm.Options{MemtableBytes: 4 << 30}); p.Requests < 1<<30 {
		t.Errorf("with oversized memtables: %+v", p)
	}
	p := Config{Memory: 1 << 30, Engine: lsm.Options{MemtableBytes: 8 * mib, CacheBytes: -1}}.MemoryPlan()
	if p.Memtable != 8*mib || p.Cache != 0 || p.Engine != 45*mib {
		t.Errorf("with sizes that are set: %+v", p)
	}
}

func TestTooLittleMemoryNamesTheSetting(t *testing.T) {
	for setting, c := range map[string]Config{
		"--memory must": {Memory: MinMemory - 1},
		"--memtable":    {Memory: 256 << 20, Engine: lsm.Options{MemtableBytes: 64 << 20}},
	} {
		c.Dir = t.TempDir()
		err := c.Check()
		if _, ok := errors.AsType[*ConfigError](err); !ok || !strings.Contains(err.Error(), setting) {
			t.Errorf("%s: %v", setting, err)
		}
	}
	// Released versions accept any size, so only a limit that the operator has set can reject one.
	if err := (Config{Dir: t.TempDir(), Engine: lsm.Options{CacheBytes: 1 << 50}}).Check(); err != nil {
		t.Error(err)
	}
}
