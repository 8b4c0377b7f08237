package access

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"
)

func apply(t testing.TB, p *Policy, changes ...Change) *Policy {
	t.Helper()
	for _, c := range changes {
		var err error
		if p, err = p.Apply(c); err != nil {
			t.Fatalf("%v: %v", c, err)
		}
	}
	return p
}

func add(users ...NewUser) Change { return Change{Do: AddUsers, Users: users} }

func grant(r Right, prefix string) []Grant { return []Grant{{[]byte(prefix), r}} }

// allStrings returns the strings of up to n bytes from alphabet, in order.
func allStrings(alphabet string, n int) []string {
	all := []string{""}
	for i := 0; i < len(all); i++ {
		for j := 0; len(all[i]) < n && j < len(alphabet); j++ {
			all = append(all, all[i]+alphabet[j:j+1])
		}
	}
	slices.Sort(all)
	return all
}

// modelUser is a user in the naive model.
type modelUser struct {
	isAdmin bool
	rights  map[string]Right // by prefix
}

func (u *modelUser) allows(r Right, key string) bool {
	var has Right
	for prefix, rights := range u.rights {
		if strings.HasPrefix(key, prefix) {
			has |= rights
		}
	}
	return u.isAdmin || has&r == r
}

// applyToModel reports whether the change is valid, and applies it if so. Authentication is enabled.
func applyToModel(users map[string]*modelUser, c Change) bool {
	u, admins := users[c.Name], 0
	for _, other := range users {
		if other.isAdmin {
			admins++
		}
	}
	switch {
	case c.Do == AddUsers:
		old := users[c.Users[0].Name]
		if old == nil {
			users[c.Users[0].Name] = &modelUser{rights: map[string]Right{}}
		}
		return old == nil || !old.isAdmin && len(old.rights) == 0
	case u == nil, u.isAdmin && admins == 1 && (c.Do == RemoveUser || c.Do == RevokeRights && c.Admin):
		return false
	case c.Do == RemoveUser:
		delete(users, c.Name)
	case c.Admin:
		if c.Do == RevokeRights && !u.isAdmin {
			return false
		}
		u.isAdmin = c.Do == GrantRights
	case c.Do == GrantRights:
		u.rights[string(c.Grants[0].Prefix)] |= c.Grants[0].Rights
	default:
		prefix := string(c.Grants[0].Prefix)
		if u.rights[prefix]&c.Grants[0].Rights == 0 {
			return false
		}
		u.rights[prefix] &^= c.Grants[0].Rights
		maps.DeleteFunc(u.rights, func(_ string, r Right) bool { return r == 0 })
	}
	return true
}

// Random changes and checks agree with a model that examines every key. Prefixes and bounds use
// adjacent bytes at both ends of the byte range. Keys also use a byte from the gap between those, and
// are one byte longer, so that every uncovered part of a range contains one.
func TestPolicyAgainstModel(t *testing.T) {
	prefixes, keys := allStrings("\x00\x01\xfe\xff", 2), allStrings("\x00\x01\x02\xfe\xff", 3)
	names, outcomes := []string{"a", "b", "c"}, map[string]int{}
	for seed := range uint64(10) {
		rng := rand.New(rand.NewPCG(seed, 0))
		prefix := func() string { return prefixes[rng.IntN(len(prefixes))] }
		g, sessions := NewGuard(nil), map[string]*Session{}
		for _, name := range names {
			sessions[name], _ = g.Login("test", "", Credentials{Certificate: name})
		}
		p := apply(t, nil, add(NewUser{Name: "a", Admin: true}), Change{Do: Enable})
		model := map[string]*modelUser{"a": {true, map[string]Right{}}}
		for step := range 200 {
			name := names[rng.IntN(len(names))]
			c := Change{Do: GrantRights, Name: name, Grants: grant(Right(1+rng.IntN(3)), prefix())}
			switch n := rng.IntN(40); {
			case n < 3:
				c = add(NewUser{Name: name})
			case n < 4:
				c = Change{Do: RemoveUser, Name: name}
			case n < 8:
				c = Change{Do: []Action{GrantRights, RevokeRights, RevokeRights}[n%3], Name: name, Admin: true}
			case n < 24:
				c.Do = RevokeRights
			}
			before := p.Encode()
			next, err := p.Apply(c)
			if isValid := applyToModel(model, c); isValid != (err == nil) || !bytes.Equal(before, p.Encode()) {
				t.Fatalf("seed %d, step %d: %v: valid in the model: %v; %v", seed, step, c, isValid, err)
			}
			if err == nil {
				if p, err = DecodePolicy(next.Encode()); err != nil {
					t.Fatal(err)
				}
			}
			g.SetPolicy(p)
			u, s := model[name], sessions[name]
			for range 8 {
				r, key, lower, upper := Right(1+rng.IntN(3)), keys[rng.IntN(len(keys))], prefix(), prefix()
				if err := s.Allow(r, []byte(key)); (err == nil) != (u != nil && u.allows(r, key)) {
					t.Fatalf("seed %d, step %d: %v of %q for %v: %v", seed, step, r, key, u, err)
				}
				want := u != nil && !slices.ContainsFunc(keys, func(key string) bool {
					return key >= lower && (upper == "" || key < upper) && !u.allows(r, key)
				})
				if err := s.AllowRange(r, []byte(lower), []byte(upper)); (err == nil) != want {
					t.Fatalf("seed %d, step %d: %v of [%q, %q) for %v: %v", seed, step, r, lower, upper, u, err)
				}
				if u != nil && !u.isAdmin && lower < upper && u.rights[""] == 0 {
					outcomes[fmt.Sprint(want)]++
				}
			}
		}
	}
	if outcomes["true"] < 50 || outcomes["false"] < 50 {
		t.Errorf("too few nontrivial ranges: %v", outcomes)
	}
}

func TestInvalidChangesAreRefused(t *testing.T) {
	token, other, secret := HashToken(NewToken()), HashToken(NewToken()), NewToken()
	p := apply(t, nil, add(NewUser{Name: "root", Admin: true, Token: token}, NewUser{Name: "app"}), Change{Do: Enable})
	var many []Grant
	for i := range MaxGrants + 1 {
		many = append(many, grant(Read, fmt.Sprintf("%0*d", MaxPrefixBytes, i))...)
	}
	var large, crowd []NewUser
	for i := range MaxUsers {
		crowd = append(crowd, NewUser{Name: fmt.Sprintf("u%05d", i)})
	}
	for _, u := range crowd[:maxPolicyBytes/MaxGrants/MaxPrefixBytes] {
		large = append(large, NewUser{Name: u.Name, Grants: many[:MaxGrants]})
	}
	for want, c := range map[string]Change{
		"unknown change":         {Do: "drop"},
		"lacks an argument":      {Do: GrantRights, Name: "app"},
		"does not apply":         {Do: RemoveUser, Name: "app", Admin: true},
		"invalid user name":      add(NewUser{Name: "a b"}),
		"1 to 64":                add(NewUser{Name: strings.Repeat("a", maxNameBytes+1)}),
		"marks a token":          add(NewUser{Name: secret}),
		"already exists":         add(NewUser{Name: "new"}, NewUser{Name: "app", Token: other}),
		"listed twice":           add(NewUser{Name: "new"}, NewUser{Name: "new"}),
		"already in use":         {Do: RotateToken, Name: "app", Token: token},
		"does not exist":         {Do: RemoveUser, Name: "ap"},
		"last administrator":     {Do: RevokeRights, Name: "root", Admin: true},
		"one administrator":      {Do: Reset},
		"exactly the prefix":     {Do: RevokeRights, Name: "app", Grants: grant(Read, "a")},
		"needs the right":        {Do: GrantRights, Name: "app", Grants: grant(4, "a")},
		"limit of 512 bytes":     {Do: GrantRights, Name: "app", Grants: grant(Read, strings.Repeat("a", 513))},
		"at most 256 prefixes":   {Do: GrantRights, Name: "app", Grants: many},
		"the limit of 50000":     add(crowd...),
		"remove users or grants": add(large...),
		"90 days":                {Do: RotateToken, Name: "app", Token: other, Overlap: maxOverlap + 1},
	} {
		_, err := p.Apply(c)
		if _, ok := errors.AsType[*ChangeError](err); !ok || !strings.Contains(err.Error(), want) {
			t.Errorf("want %q, got %v", want, err)
		} else if text := err.Error() + c.String(); len(err.Error()) > 8<<10 || strings.Contains(text, secret) {
			t.Errorf("%s: the error is too long, or the text has a token: %.200s", want, text)
		}
	}
	if _, err := new(Policy).Apply(Change{Do: Enable}); err == nil {
		t.Error("authentication was enabled without an administrator")
	}
}

func TestRepeatedChangeHasNoEffect(t *testing.T) {
	var p *Policy
	for i, c := range []Change{
		add(NewUser{Name: "root", Admin: true, Token: HashToken("1"), Grants: grant(Read, "a")}),
		{Do: Enable},
		{Do: GrantRights, Name: "root", Grants: grant(Write, "a")},
		{Do: RotateToken, Name: "root", Token: HashToken("2"), Overlap: time.Hour, Now: time.Unix(1, 0)},
		{Do: Disable},
	} {
		if p = apply(t, p, c); p.Version() != uint64(i+1) || apply(t, p, c) != p {
			t.Errorf("%v: version %d", c, p.Version())
		}
	}
}

func FuzzDecodePolicy(f *testing.F) {
	f.Add(new(Policy).Encode())
	f.Add(apply(f, nil, add(NewUser{Name: "root", Admin: true, Token: HashToken("1")},
		NewUser{Name: "app", Grants: append(grant(Read, ""), grant(Read|Write, "a\xff")...)}),
		Change{Do: RotateToken, Name: "root", Token: HashToken("2"), Overlap: time.Hour, Now: time.Unix(1, 0)},
		Change{Do: Enable}).Encode())
	f.Fuzz(func(t *testing.T, b []byte) {
		p, err := DecodePolicy(b)
		if err == nil && (!bytes.Equal(p.Encode(), b) || p.Enabled() && p.Admins() == 0) {
			t.Errorf("%x is accepted, and encoded as %x", b, p.Encode())
		}
	})
}
