package access

import (
	"slices"
	"strings"
	"time"
)

// Limits of a Policy. They are part of the stored format.
const (
	maxNameBytes   = 64      // of a user name, as of the common name of a certificate
	MaxPrefixBytes = 512     // of the prefix of a grant
	MaxGrants      = 256     // per user
	MaxUsers       = 50_000  // per Policy
	maxPolicyBytes = 4 << 20 // of an encoded Policy
	// maxOverlap limits how long the previous token stays valid after a rotation.
	maxOverlap = 90 * 24 * time.Hour
)

// Policy is an immutable set of users, and whether they are enforced. The zero value and nil have
// no users and are not enabled.
type Policy struct {
	version uint64
	enabled bool
	users   []*user // by name
	tokens  map[TokenHash]*user
}

// user is immutable once it is part of a Policy.
type user struct {
	name     string
	isAdmin  bool
	grants   grants
	token    TokenHash
	previous TokenHash // valid until previousEnd
	// previousEnd is in Unix milliseconds. It is 0 if there is no previous token.
	previousEnd int64
}

// User describes a user. It contains neither tokens nor their hashes.
type User struct {
	Name     string  `json:"name"`
	Admin    bool    `json:"admin,omitempty"`
	Grants   []Grant `json:"grants,omitempty"` // by prefix
	HasToken bool    `json:"has_token"`        // otherwise only a certificate authenticates it
	// PreviousTokenExpires is the end of the overlap of the last rotation, which may have passed.
	// It is zero if there was no overlap.
	PreviousTokenExpires time.Time `json:"previous_token_expires,omitzero"`
}

// Enabled reports whether requests need a user.
func (p *Policy) Enabled() bool { return p != nil && p.enabled }

// Version is the number of changes that have led to p.
func (p *Policy) Version() uint64 {
	if p == nil {
		return 0
	}
	return p.version
}

// Len returns the number of users.
func (p *Policy) Len() int { return len(p.all()) }

// Admins returns the number of administrators.
func (p *Policy) Admins() (n int) {
	for _, u := range p.all() {
		if u.isAdmin {
			n++
		}
	}
	return n
}

// User describes the user with the given name.
func (p *Policy) User(name string) (User, bool) {
	if u := p.named(name); u != nil {
		return u.describe(), true
	}
	return User{}, false
}

// Users describes up to limit users whose names follow after, ordered by name.
func (p *Policy) Users(after string, limit int) (users []User) {
	i, found := p.find(after)
	if found {
		i++
	}
	for ; i < p.Len() && len(users) < limit; i++ {
		users = append(users, p.users[i].describe())
	}
	return users
}

func (p *Policy) all() []*user {
	if p == nil {
		return nil
	}
	return p.users
}

func (p *Policy) find(name string) (int, bool) {
	return slices.BinarySearchFunc(p.all(), name,
		func(u *user, name string) int { return strings.Compare(u.name, name) })
}

func (p *Policy) named(name string) *user {
	if i, found := p.find(name); found {
		return p.users[i]
	}
	return nil
}

func (u *user) describe() User {
	d := User{Name: u.name, Admin: u.isAdmin, Grants: u.grants.export(),
		HasToken: !u.token.IsZero()}
	if u.previousEnd != 0 {
		d.PreviousTokenExpires = time.UnixMilli(u.previousEnd).UTC()
	}
	return d
}

// index checks the invariants that concern several users, and builds the token index.
func (p *Policy) index() error {
	if len(p.users) > MaxUsers {
		return refuse("%d users would exceed the limit of %d", len(p.users), MaxUsers)
	}
	if p.enabled && p.Admins() == 0 {
		return refuse("authentication needs at least one administrator; add one with " +
			"`kvd user add NAME --admin` first")
	}

	p.tokens = make(map[TokenHash]*user, len(p.users))
	for i, u := range p.users {
		if i > 0 && p.users[i-1].name >= u.name {
			return refuse("user %q is listed twice", u.name)
		}
		for _, hash := range [...]TokenHash{u.token, u.previous} {
			if hash.IsZero() {
				continue
			}
			if other := p.tokens[hash]; other != nil {
				return refuse("the token is already in use: the users %q and %q cannot share one",
					other.name, u.name)
			}
			p.tokens[hash] = u
		}
	}

	return nil
}

// CheckName returns a [*ChangeError] if name is not a valid user name.
func CheckName(name string) error {
	if strings.HasPrefix(name, TokenPrefix) { // it may be a token, so it is not quoted
		return refuse("a user name must not start with %q, which marks a token", TokenPrefix)
	}
	isValid := name != "" && len(name) <= maxNameBytes
	for i := 0; isValid && i < len(name); i++ {
		c := name[i]
		isLower := 'a' <= c && c <= 'z'
		isUpper := 'A' <= c && c <= 'Z'
		isDigit := '0' <= c && c <= '9'
		isInnerPunctuation := i > 0 && strings.IndexByte("._-@", c) >= 0
		isValid = isLower || isUpper || isDigit || isInnerPunctuation
	}
	if !isValid {
		return refuse("invalid user name %.80q; use 1 to %d letters, digits and the characters "+
			"._-@, starting with a letter or digit", name, maxNameBytes)
	}
	return nil
}
