package daemon

import (
	"io"
	"strings"

	"kvd/cmd/kvd/internal/cli"
)

// DerivedDefaults returns the defaults that depend on the machine or on other settings, for a node
// with the given values. It uses "auto" for an address that is chosen only when the node starts.
func DerivedDefaults(values map[string]string) map[string]string {
	cmd, s := newCommand(cli.NewEnv(io.Discard, io.Discard))
	for name, value := range values {
		_ = setFlag(cmd, cmd.Flags().Lookup(name), value) // CheckSettings reports invalid values
	}

	s.applyDefaults(func(name string) bool { _, isSet := values[name]; return !isSet })
	// As in serve, the sizes follow from the memory that the process may use.
	s.Memory = ownedMemory(s.Config)
	p := s.MemoryPlan()
	size := func(bytes int64) string { return new(cli.ByteSize(bytes)).String() }
	defaults := map[string]string{"memory": size(p.Total), "memtable": size(p.Memtable),
		"cache": size(p.Cache), "http": "auto"}
	if s.admin == "" {
		defaults["admin"] = "auto"
	}

	if s.Listen == "" {
		defaults["listen"] = "auto"
	} else if !strings.HasSuffix(s.Listen, ":0") {
		defaults["http"], _ = s.httpAddress(s.Listen)
	}
	return defaults
}
