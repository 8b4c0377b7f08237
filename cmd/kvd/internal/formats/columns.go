package formats

import (
	"bytes"
	"encoding/csv"
	"slices"
	"strconv"
	"strings"

	"kvd/cmd/kvd/internal/cli"
)

// The roles of a table's columns, in the order of --columns.
const (
	roleKey = iota
	roleValue
	roleExpires // optional
	roles
)

// absent stands for no column, or no role.
const absent = -1

// columns selects the columns of a table that make up a pair.
type columns struct {
	names    [roles]string // as in --columns; all empty without it
	numbered bool          // selected by number; there is no header
	layout
}

// layout says where the column of each role is.
type layout struct {
	at     [roles]int // zero-based indexes
	base64 [roles]bool
}

// noColumns is the layout before a header is found.
var noColumns = layout{at: [roles]int{absent, absent, absent}}

// fieldsNeeded returns the length of the shortest row that has all columns.
func (l *layout) fieldsNeeded() int { return slices.Max(l.at[:]) + 1 }

// parseColumns parses --columns: two or three names, or as many numbers from 1.
func parseColumns(s string) (columns, error) {
	c := columns{layout: noColumns}
	if s == "" {
		return c, nil
	}

	names, err := csv.NewReader(strings.NewReader(s)).Read()
	isValid := err == nil && len(names) > roleValue && len(names) <= roles
	numbers := 0
	for role := 0; isValid && role < len(names); role++ {
		name := strings.TrimSpace(names[role])
		isValid = name != "" && !slices.Contains(c.names[:], name)
		c.names[role] = name
		if n, err := strconv.Atoi(name); err == nil && n > 0 {
			c.at[role] = n - 1
			numbers++
		}
	}

	c.numbered = numbers > 0
	if !isValid || (c.numbered && numbers < len(names)) {
		return c, cli.Usagef("columns %q: must be the key column, the value column and optionally "+
			"the expiry column, as names or, for a file without a header, as numbers", s)
	}
	return c, nil
}

// isChosen reports whether the user has selected the columns, and so left out all others.
func (c *columns) isChosen() bool { return c.names[roleKey] != "" }

// usualColumns are the columns that need no --columns. They are named like the fields of JSON.
var usualColumns = [...]struct {
	name string
	role int
}{{"key", roleKey}, {"key_b64", roleKey}, {"value", roleValue}, {"value_b64", roleValue},
	{"expires", roleExpires}}

// roleOf returns the role of the column with a name, or absent.
func (c *columns) roleOf(name []byte) (role int, isBase64 bool) {
	// This runs for every field of a file, and most differ in length.
	is := func(wanted string) bool {
		return len(name) == len(wanted) && wanted != "" && bytes.EqualFold(name, []byte(wanted))
	}
	role = absent
	if c.isChosen() && !c.numbered {
		role = slices.IndexFunc(c.names[:], is)
	} else {
		for _, usual := range &usualColumns {
			if is(usual.name) {
				role = usual.role
			}
		}
	}
	return role, role != absent && bytes.HasSuffix(bytes.ToLower(name), []byte("_b64"))
}

// find reports whether a row is a header, which names all required columns, and returns its layout.
func (c *columns) find(row [][]byte) (found layout, ok bool) {
	found = noColumns
	for i, field := range row {
		if i == len(row)-1 && found == noColumns {
			break // one field cannot name two columns
		}
		role, isBase64 := c.roleOf(bytes.TrimSpace(field))
		if role != absent && found.at[role] == absent {
			found.at[role] = i
			found.base64[role] = isBase64
		}
	}

	lacksExpiry := !c.numbered && c.names[roleExpires] != "" && found.at[roleExpires] == absent
	return found, found.at[roleKey] != absent && found.at[roleValue] != absent && !lacksExpiry
}
