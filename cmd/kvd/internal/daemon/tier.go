package daemon

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	"github.com/spf13/pflag"

	"kvd/cmd/kvd/internal/cli"
	"kvd/lsm"
	"kvd/lsm/tier"
	"kvd/lsm/tier/tierurl"
)

// TierSettings configure which SSTables a node keeps in an object store.
type TierSettings struct {
	URL   string // "off" disables tiering
	after cli.Lifetime
	disk  percent
	cache cli.ByteSize

	Store tier.Store // nil until Open, and if tiering is disabled
}

func (t *TierSettings) addFlags(f *pflag.FlagSet) {
	t.after = cli.Lifetime(30 * 24 * time.Hour)
	t.disk = 100
	t.cache = 256 << 20
	f.StringVar(&t.URL, "tier", "off",
		"object store for rarely read SSTables: s3://BUCKET/PREFIX, file:///DIR or off")
	f.Var(&t.after, "tier-after",
		"move an SSTable to --tier if less than 1/16 of its data was read during this period")
	f.Var(&t.disk, "tier-disk",
		"while disk usage exceeds this percentage, move the least recently used SSTables to "+
			"--tier regardless of --tier-after")
	f.Var(&t.cache, "tier-cache", "size of the local disk cache for data read from --tier")
	cli.MarkSettings(f, "tier", "tier-after", "tier-disk", "tier-cache")
}

// Open opens the object store at URL, unless tiering is disabled.
func (t *TierSettings) Open() (err error) {
	if t.URL == "off" {
		return nil
	}
	t.Store, err = tierurl.Open(t.URL)
	if err != nil {
		return cli.Usagef("--tier: %v", err)
	}
	return nil
}

// Close closes the object store if it is open.
func (t *TierSettings) Close() error {
	if t.Store == nil {
		return nil
	}
	return t.Store.Close()
}

// percent is a flag for a percentage: 80%, or 80.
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

func (t *TierSettings) options() lsm.Tier {
	return lsm.Tier{Store: t.Store, After: time.Duration(t.after), DiskFull: float64(t.disk) / 100,
		CacheBytes: int64(t.cache)}
}
