package commands

import (
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"time"
	"unicode/utf8"

	"github.com/spf13/cobra"

	"kvd/cmd/kvd/internal/display"
	"kvd/replication/access"
)

const rightsHelp = `A right covers every key that starts with the prefix, and the empty prefix ('')
covers all keys. A prefix includes the bucket: by default, the Redis or memcached key x is stored as
atomic/x. Give a binary prefix in the quoted form that kvd user ls prints.

Conditional writes and counters reveal values, so they need both rights. An administrator can read
and write all keys and run every command.`

// rightsFlags are the flags that name rights: --admin, --read, --write and --read-write.
type rightsFlags struct {
	isAdmin bool
	grants  []access.Grant
}

func (r *rightsFlags) addTo(cmd *cobra.Command) {
	f := cmd.Flags()
	f.BoolVar(&r.isAdmin, "admin", false, "the administrator role")
	for right, verb := range map[access.Right]string{access.Read: "read", access.Write: "write",
		access.Read | access.Write: "read and write"} {
		f.Var(grantFlag{right, &r.grants}, right.String(),
			"the right to "+verb+" the keys with this prefix; can be repeated")
	}
}

func (r *rightsFlags) isEmpty() bool { return !r.isAdmin && len(r.grants) == 0 }

// grantFlag is a pflag.Value that appends a grant each time it is set.
type grantFlag struct {
	right  access.Right
	grants *[]access.Grant
}

func (grantFlag) String() string { return "" }
func (grantFlag) Type() string   { return "prefix" }

func (f grantFlag) Set(prefix string) error {
	if inner, err := strconv.Unquote(prefix); err == nil && prefix[0] == '"' {
		prefix = inner
	} else if strings.HasSuffix(prefix, "*") {
		return fmt.Errorf("a prefix is not a pattern; use '%s', or '%q' for a literal *",
			strings.TrimRight(prefix, "*"), prefix)
	}
	*f.grants = append(*f.grants, access.Grant{Prefix: []byte(prefix), Rights: f.right})
	return nil
}

func describeRights(isAdmin bool, grants []access.Grant) string {
	var all []string
	if isAdmin {
		all = append(all, "administrator")
	}
	for _, g := range grants {
		prefix := "(all keys)"
		if len(g.Prefix) > 0 {
			prefix = display.Printable(g.Prefix)
		}
		all = append(all, g.Rights.String()+" "+prefix)
	}
	if len(all) == 0 {
		return "none"
	}
	return strings.Join(all, ", ")
}

// userJSON is one line of kvd user ls, and of the input of kvd user add --from.
// PreviousTokenExpires is when the token that the last rotation has replaced stops working. Only
// kvd user ls sets it, and the input ignores it.
type userJSON struct {
	Name                 string      `json:"name"`
	Admin                bool        `json:"admin"`
	Grants               []grantJSON `json:"grants"`
	HasToken             bool        `json:"has_token"`
	PreviousTokenExpires time.Time   `json:"previous_token_expires,omitzero"`
}

// grantJSON has either Prefix or, if the prefix is not text, Binary.
type grantJSON struct {
	Prefix *string      `json:"prefix,omitempty"`
	Binary []byte       `json:"prefix_b64,omitempty"`
	Rights access.Right `json:"rights"`
}

func makeUserJSON(u *access.User) userJSON {
	return userJSON{Name: u.Name, Admin: u.Admin, Grants: makeGrantsJSON(u.Grants),
		HasToken: u.HasToken}
}

func makeGrantsJSON(grants []access.Grant) []grantJSON {
	all := []grantJSON{}
	for _, g := range grants {
		j := grantJSON{Binary: g.Prefix, Rights: g.Rights}
		if utf8.Valid(g.Prefix) {
			j.Prefix = new(string(g.Prefix))
			j.Binary = nil
		}
		all = append(all, j)
	}
	return all
}

// Limits of the input of kvd user add --from, whose entries are decoded as a whole. An entry with
// all grants, and with every byte of their prefixes escaped, has 800 KB.
const (
	maxUserEntryBytes = 1 << 20
	maxUserFileBytes  = 32 << 20
)

// readUsers parses a sequence of userJSON objects. It is strict, because a misspelled or missing
// prefix would otherwise grant rights on all keys.
func readUsers(r io.Reader) (users []access.User, err error) {
	entry := &io.LimitedReader{R: r}
	d := json.NewDecoder(entry)
	d.DisallowUnknownFields()
	for {
		// A user gets a token unless the entry says otherwise.
		j := userJSON{HasToken: true}
		entry.N = maxUserEntryBytes
		switch err := d.Decode(&j); {
		case err != nil && entry.N == 0:
			return nil, fmt.Errorf("entry %d exceeds the limit of %d bytes", len(users)+1,
				maxUserEntryBytes)
		case errors.Is(err, io.EOF):
			return users, nil
		case err != nil:
			return nil, fmt.Errorf("entry %d: %.200w", len(users)+1, err)
		case d.InputOffset() > maxUserFileBytes:
			return nil, fmt.Errorf("the input exceeds the limit of %d bytes", maxUserFileBytes)
		}

		u := access.User{Name: j.Name, Admin: j.Admin, HasToken: j.HasToken}
		for _, g := range j.Grants {
			if (g.Prefix != nil) == (len(g.Binary) > 0) || g.Rights == 0 {
				return nil, fmt.Errorf(`entry %d: a grant needs "rights", and either "prefix" or `+
					`"prefix_b64"`, len(users)+1)
			}
			if g.Prefix != nil {
				g.Binary = []byte(*g.Prefix)
			}
			u.Grants = append(u.Grants, access.Grant{Prefix: g.Binary, Rights: g.Rights})
		}

		users = append(users, u)
		if len(users) > access.MaxUsers {
			return nil, fmt.Errorf("more users than the limit of %d", access.MaxUsers)
		}
	}
}
