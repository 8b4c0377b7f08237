package memcached

import (
	"maps"
	"slices"
)

// CommandInfo describes a command of the text or the meta protocol.
type CommandInfo struct {
	Name                          string
	HasKey, HasManyKeys, HasValue bool
}

// Commands lists the text and meta commands, for tests that must cover all of them.
func Commands() (all []CommandInfo) {
	for _, name := range slices.Sorted(maps.Keys(lineCommands)) {
		c := lineCommands[name]
		all = append(all, CommandInfo{Name: name, HasKey: c.server == nil, HasValue: c.hasValue,
			HasManyKeys: c.verb == verbGet && c.options&returnsValue != 0})
	}
	return all
}
