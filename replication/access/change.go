package access

import (
	"fmt"
	"slices"
	"strings"
	"time"
)

// Action is the kind of a Change.
type Action string

// The actions. The comment beside each names the fields of Change that it uses.
const (
	AddUsers     Action = "add"     // Users
	RemoveUser   Action = "remove"  // Name
	GrantRights  Action = "grant"   // Name, and Grants or Admin or both
	RevokeRights Action = "revoke"  // likewise
	RotateToken  Action = "rotate"  // Name, Token, Overlap
	Enable       Action = "enable"  // no arguments
	Disable      Action = "disable" // no arguments
	// Reset replaces all users with Users, which must include an administrator if the Policy is
	// enabled. It is the only change that a node accepts if its Policy has been lost.
	Reset Action = "reset"
)

// Change is an atomic change of a Policy. It contains hashes of tokens, never tokens.
//
// A change whose outcome is unknown can be repeated. If it had been applied, the repetition
// succeeds without an effect, except that RemoveUser and RevokeRights report that the user or right
// does not exist.
type Change struct {
	Do     Action    `json:"do"`
	Users  []NewUser `json:"users,omitempty"`
	Name   string    `json:"name,omitempty"`
	Grants []Grant   `json:"grants,omitempty"`
	Admin  bool      `json:"admin,omitempty"` // grant or revoke the administrator role
	Token  TokenHash `json:"token_hash,omitzero"`
	// Overlap is how long the replaced token stays valid. The overlap of an earlier rotation ends.
	Overlap time.Duration `json:"overlap_ns,omitempty"`
	// Now is the start of the overlap. The node that applies the change sets it.
	Now time.Time `json:"-"`
	// Caller must be an administrator in the Policy to which the change is applied. The node that
	// receives the change sets it.
	Caller *Caller `json:"caller,omitempty"`
}

// NewUser is a user to add. Without a Token, only a certificate authenticates the user.
type NewUser struct {
	Name   string    `json:"name"`
	Admin  bool      `json:"admin,omitempty"`
	Grants []Grant   `json:"grants,omitempty"`
	Token  TokenHash `json:"token_hash,omitzero"`
}

// ChangeError rejects a Change. Nothing was changed.
type ChangeError struct{ Reason string }

func (e *ChangeError) Error() string { return e.Reason }

func refuse(format string, args ...any) error { return &ChangeError{fmt.Sprintf(format, args...)} }

// Apply returns the Policy that results from c, or p itself if c has no effect. It modifies neither
// p nor c. The error is a [*ChangeError], or that of [Caller.AllowAdmin].
func (p *Policy) Apply(c Change) (*Policy, error) {
	if err := c.Caller.AllowAdmin(p, c.Now); err != nil {
		return nil, err
	}
	if err := c.checkFields(); err != nil {
		return nil, err
	}

	next := &Policy{version: p.Version() + 1, enabled: p.Enabled(), users: slices.Clone(p.all())}
	var err error
	switch c.Do {
	case AddUsers:
		err = next.add(p, c.Users)
	case Reset:
		next.users = nil
		err = next.add(nil, c.Users)
	case Enable, Disable:
		next.enabled = c.Do == Enable
	default:
		err = next.changeUser(&c)
	}

	if err != nil {
		return nil, err
	}
	if c.Do != Reset && next.enabled == p.Enabled() && slices.Equal(next.users, p.all()) {
		return p, nil
	}
	if err := next.index(); err != nil {
		return nil, err
	}
	if n := next.encodedBytes(); n > maxPolicyBytes {
		return nil, refuse("the users and their grants would take %d bytes, and the limit is %d; "+
			"remove users or grants first", n, maxPolicyBytes)
	}
	return next, nil
}

// Lost returns the Policy to which a node applies a Reset if it knows only the version of the
// current Policy, and whether that is enabled.
func Lost(version uint64, enabled bool) *Policy {
	return &Policy{version: version, enabled: enabled}
}

// checkFields rejects arguments that the action would ignore.
func (c *Change) checkFields() error {
	hasRights := len(c.Grants) > 0 || c.Admin
	hasToken := !c.Token.IsZero()
	switch c.Do {
	case AddUsers, RemoveUser, GrantRights, RevokeRights, RotateToken, Enable, Disable, Reset:
		// The action is known.
	default:
		return refuse("unknown change of users %.40q", c.Do)
	}

	needsName := c.Do != AddUsers && c.Do != Enable && c.Do != Disable && c.Do != Reset
	hasUsers := len(c.Users) > 0
	usersFit := c.Do == Reset || hasUsers == (c.Do == AddUsers)
	nameFits := c.Name == "" || needsName
	rightsFit := hasRights == (c.Do == GrantRights || c.Do == RevokeRights)
	tokenFits := hasToken == (c.Do == RotateToken)
	overlapFits := c.Overlap == 0 || hasToken
	argumentsFit := usersFit && nameFits && rightsFit && tokenFits && overlapFits
	if !argumentsFit {
		return refuse("the change %q lacks an argument, or has one that does not apply", c.Do)
	}
	if c.Overlap < 0 || c.Overlap > maxOverlap {
		return refuse("the overlap must be between 0 and %d days", maxOverlap/(24*time.Hour))
	}
	if needsName {
		return CheckName(c.Name)
	}
	return nil
}

// add adds users to p. It skips a user who already exists with the same token and rights in the
// previous Policy (before), so that the change can be repeated.
func (p *Policy) add(before *Policy, users []NewUser) error {
	for _, n := range users {
		if err := CheckName(n.Name); err != nil {
			return err
		}

		gs, err := grants(nil).with(n.Grants)
		if err != nil {
			return refuse("user %q: %v", n.Name, err)
		}

		if u := before.named(n.Name); u == nil {
			p.users = append(p.users,
				&user{name: n.Name, isAdmin: n.Admin, grants: gs, token: n.Token})
		} else if u.token != n.Token || u.isAdmin != n.Admin || !u.grants.equal(gs) {
			return refuse("user %q already exists; change its rights, rotate its token, or "+
				"remove it first", n.Name)
		}
	}
	slices.SortFunc(p.users, func(a, b *user) int { return strings.Compare(a.name, b.name) })
	return nil
}

// changeUser replaces or removes one user, and keeps the pointer if nothing changes.
func (p *Policy) changeUser(c *Change) (err error) {
	i, found := p.find(c.Name)
	if !found {
		return refuse("user %q does not exist; `kvd user ls` shows the users", c.Name)
	}

	old := p.users[i]
	isDemoted := c.Do == RemoveUser || (c.Do == RevokeRights && c.Admin)
	if isDemoted && old.isAdmin && p.enabled && p.Admins() == 1 {
		return refuse("user %q is the last administrator; add another one first, or run "+
			"`kvd auth disable`", c.Name)
	}

	u := *old
	switch c.Do {
	case RemoveUser:
		p.users = slices.Delete(p.users, i, i+1)
		return nil
	case GrantRights:
		u.isAdmin = u.isAdmin || c.Admin
		u.grants, err = u.grants.with(c.Grants)
	case RevokeRights:
		if c.Admin && !u.isAdmin {
			return refuse("user %q is not an administrator", c.Name)
		}
		u.isAdmin = u.isAdmin && !c.Admin
		u.grants, err = u.grants.without(c.Name, c.Grants)
	case RotateToken:
		err = u.rotate(c)
	}

	if u.isAdmin != old.isAdmin || u.token != old.token || !u.grants.equal(old.grants) {
		p.users[i] = &u
	}
	return err
}

// rotate replaces the user's token with c.Token. The old token stays valid for c.Overlap.
func (u *user) rotate(c *Change) error {
	switch c.Token {
	case u.token:
		return nil
	case u.previous: // a late repetition of an earlier rotation must not undo the last one
		return refuse("the token for user %q has already been replaced; generate a new one", u.name)
	}
	u.previous = TokenHash{}
	u.previousEnd = 0
	if c.Overlap > 0 && !u.token.IsZero() {
		u.previous = u.token
		u.previousEnd = max(c.Now.Add(c.Overlap).UnixMilli(), 1)
	}
	u.token = c.Token
	return nil
}

// String describes the whole change for the audit log. It contains no hashes.
func (c Change) String() string {
	var b strings.Builder
	describe := func(name string, isAdmin bool, gs []Grant) {
		if CheckName(name) != nil {
			name = "(invalid name)"
		}
		b.WriteString(" " + name)
		if isAdmin {
			b.WriteString(" admin")
		}
		for _, g := range gs {
			fmt.Fprintf(&b, " %s:%.*q", g.Rights, MaxPrefixBytes, g.Prefix)
		}
	}

	fmt.Fprintf(&b, "%.20s", c.Do)
	if c.Name != "" {
		describe(c.Name, c.Admin, c.Grants)
	}

	for i, u := range c.Users {
		if i > 0 {
			b.WriteByte(',')
		}
		describe(u.Name, u.Admin, u.Grants)
	}

	if c.Do == RotateToken {
		fmt.Fprintf(&b, " with overlap %s", c.Overlap)
	}
	return b.String()
}
