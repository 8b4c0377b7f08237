package frontendtest

import "fmt"

// metaCommands are memcached's meta commands in the forms "ms KEY VALUE", "md KEY", "ma KEY DELTA" and
// "mg KEY LIFETIME". Each has the effect of a text command. format receives the key, the other
// argument and its length.
var metaCommands = map[string]struct{ like, format, miss string }{
	"ms": {"set", "ms %[1]s %[3]d\r\n%[2]s\r\n", ""},
	"md": {"delete", "md %[1]s\r\n", "NF"},
	"ma": {"incr", "ma %[1]s D%[2]s\r\n", "NF"},
	"mg": {"touch", "mg %[1]s T%[2]s\r\n", "EN"},
}

func isMeta(name string) bool { return metaCommands[name].like != "" }

func encodeMeta(words []string) string {
	last := words[len(words)-1]
	return fmt.Sprintf(metaCommands[words[0]].format, words[1], last, len(last))
}

func (s *state) meta(name string, args []string) string {
	if c := metaCommands[name]; s.memcached(c.like, args, "") == "NOT_FOUND" {
		return c.miss
	}
	return "HD"
}
