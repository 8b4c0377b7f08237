package main

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"kvd/lsm"
	"kvd/lsm/tier"
	"kvd/lsm/tier/tierurl"
)

// tierSettings say which tables a node keeps in an object store.
type tierSettings struct {
	url   string // "off": none
	after lifetime
	disk  percent
	cache byteSize

	store tier.Store // nil: none
}

func (t *tierSettings) addFlags(f *pflag.FlagSet) {
	t.after, t.disk, t.cache = lifetime(30*24*time.Hour), 100, 256<<20
	f.StringVar(&t.url, "tier", "off",
		"object store for rarely read SSTables: s3://BUCKET/PREFIX, file:///DIR or off")
	f.Var(&t.after, "tier-after",
		"move an SSTable to --tier if less than 1/16 of its data was read during this period")
	f.Var(&t.disk, "tier-disk",
		"while disk usage exceeds this percentage, move the least recently used SSTables to "+
			"--tier regardless of --tier-after")
	f.Var(&t.cache, "tier-cache", "size of the local disk cache for data read from --tier")
	setting(f, "tier", "tier-after", "tier-disk", "tier-cache")
}

func (t *tierSettings) open() (err error) {
	if t.url == "off" {
		return nil
	}
	if t.store, err = tierurl.Open(t.url); err != nil {
		return usagef("--tier: %v", err)
	}
	return nil
}

func (t *tierSettings) close() error {
	if t.store == nil {
		return nil
	}
	return t.store.Close()
}

// percent is a flag for a part of a whole: 80%, or 80.
type percent int

func (p *percent) String() string { return strconv.Itoa(int(*p)) + "%" }

func (p *percent) Type() string { return "percent" }

func (p *percent) Set(s string) error {
	n, err := strconv.Atoi(strings.TrimSuffix(s, "%"))
	if err != nil || n < 1 || n > 100 {
		return fmt.Errorf("must be a percentage from 1%% to 100%%")
	}
	*p = percent(n)
	return nil
}

func (t *tierSettings) options() lsm.Tier {
	return lsm.Tier{Store: t.store, After: time.Duration(t.after), DiskFull: float64(t.disk) / 100,
		CacheBytes: int64(t.cache)}
}
