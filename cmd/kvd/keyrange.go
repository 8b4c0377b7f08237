package main

import (
	"github.com/spf13/cobra"

	"kvd/cmd/kvd/door"
)

// keyRange is what --prefix, --from and --to select.
type keyRange struct {
	prefix, from, to string
}

func (r *keyRange) addFlags(cmd *cobra.Command) {
	f := cmd.Flags()
	f.StringVar(&r.prefix, "prefix", "", "select only keys that start with this prefix")
	f.StringVar(&r.from, "from", "", "start of the key range (inclusive)")
	f.StringVar(&r.to, "to", "", "end of the key range (exclusive)")
}

// bounds returns the range as [lower, upper); an empty bound is open.
func (r *keyRange) bounds() (lower, upper []byte, err error) {
	if r.prefix == "" {
		if r.from != "" && r.to != "" && r.from > r.to {
			return nil, nil, usagef("--from %q sorts after --to %q", r.from, r.to)
		}
		return []byte(r.from), []byte(r.to), nil
	}
	if r.from != "" || r.to != "" {
		return nil, nil, usagef("--prefix cannot be used with --from or --to")
	}
	return []byte(r.prefix), door.PrefixEnd([]byte(r.prefix)), nil
}
