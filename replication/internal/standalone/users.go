package standalone

import (
	"errors"
	"fmt"
	"sync"
	"time"

	"kvd/lsm"
	"kvd/replication/access"
	"kvd/replication/internal/member/replica"
)

// Users stores the user policy of a standalone node under replica.UsersKey.
//
// The application ID of a database is a number by which a release recognizes whether it may open
// the data; see appid.go. While authentication is enabled, the ID is guardedID, which releases
// without users refuse. The ID is set after an enabled policy is stored, and reset before a
// disabled one is. A database with that ID therefore never serves anonymous clients, even if its
// policy has been lost or a salvage has restored an earlier one.
type Users struct {
	db    *lsm.DB
	guard *access.Guard

	mu     sync.Mutex
	policy *access.Policy
	err    error // why the stored policy is unknown
}

// OpenUsers loads the stored policy into guard, which authorizes requests. The store also uses the
// result to authorize its own administrative changes, such as those of bucket rules.
func (s *Store) OpenUsers(guard *access.Guard) *Users {
	u := &Users{db: s.db, guard: guard}
	s.users = u
	u.load()
	if u.policy.Enabled() {
		// A crash may have come between storing the policy and setting the application ID. That
		// change was not acknowledged, so an error is ignored here, and the next change tries
		// again.
		_ = setGuarded(u.db, true)
	}
	return u
}

// load reads the stored policy and passes it to the guard. If authentication is enabled but the
// policy cannot be read, the guard refuses all callers except nodes and the operator.
func (u *Users) load() {
	u.policy, u.err = loadUsers(u.db)
	if u.err != nil && isGuarded(u.db) {
		u.guard.SetStale()
	} else {
		u.guard.SetPolicy(u.policy)
	}
}

// loadUsers returns the policy of a standalone node, which is nil if it has never had users.
func loadUsers(db *lsm.DB) (p *access.Policy, err error) {
	if !hasObjects(db) {
		return nil, nil // in the plain layout, replica.UsersKey could be an ordinary user key
	}

	data, err := db.Get(replica.UsersKey)
	switch {
	case err == nil:
		p, err = access.DecodePolicy(data)
	case errors.Is(err, lsm.ErrNotFound):
		err = nil
	}

	// If the application ID says that authentication is enabled, the stored policy is enabled too,
	// whatever it says itself. The policy that was in effect would allow that change, so a failure
	// shows that the stored one is missing or outdated.
	if err == nil && isGuarded(db) {
		if p, err = p.Apply(access.Change{Do: access.Enable}); err != nil {
			err = errors.New("the record is missing or outdated")
		}
	}

	if err != nil { // it is not wrapped, because clients must not take it for their own error
		return nil, fmt.Errorf("cannot read the stored users: %v; restore a backup, or replace "+
			"the users with `kvd auth reset`", err)
	}
	return p, nil
}

func isGuarded(db *lsm.DB) bool { return kindOf(db.Hooks().ApplicationID()) == guardedID }

// setGuarded records in the application ID whether authentication is enabled; see appid.go.
func setGuarded(db *lsm.DB, isGuarded bool) error {
	kind := objectsID
	if isGuarded {
		kind = guardedID
	}
	features := db.Hooks().ApplicationID() & newFeaturesBit
	return db.Hooks().SetApplicationID(kind | lsm.ApplicationOnly | features)
}

// Policy returns the current policy. It reads the database again if that has failed before.
func (u *Users) Policy() (*access.Policy, error) {
	u.mu.Lock()
	defer u.mu.Unlock()
	if u.err != nil {
		u.load()
	}
	return u.policy, u.err
}

// Guard returns the guard that receives the policy.
func (u *Users) Guard() *access.Guard { return u.guard }

// commitAs calls commit if caller is an administrator, or is nil, which means that there is no user
// to check. The users cannot change meanwhile, so commit should do no more than one write.
func (u *Users) commitAs(caller *access.Caller, commit func() error) error {
	if caller == nil {
		return commit()
	}
	u.mu.Lock()
	defer u.mu.Unlock()
	if err := caller.AllowAdmin(u.guard.Policy(), time.Now()); err != nil {
		return err
	}
	return commit()
}

// markInDoubt marks the error of a write as in doubt, unless the engine is known to have rejected
// it.
func markInDoubt(err error) error {
	if errors.Is(err, lsm.ErrDiskFull) || errors.Is(err, lsm.ErrReadOnly) ||
		errors.Is(err, lsm.ErrSuspended) || errors.Is(err, lsm.ErrClosed) {
		return err
	}
	return fmt.Errorf("%w: %v", lsm.ErrInDoubt, err)
}

// Change applies a change durably and returns the resulting policy. An error matches
// lsm.ErrInDoubt if the change may have been made.
func (u *Users) Change(c access.Change) (*access.Policy, error) {
	if !hasObjects(u.db) {
		return nil, &access.ChangeError{Reason: "the data directory has the legacy layout, which " +
			"cannot store users; migrate it with kvd adopt"}
	}

	u.mu.Lock()
	defer u.mu.Unlock()

	if u.err != nil {
		u.load()
	}

	before := u.policy
	// Only a reset can replace a policy that cannot be read. Its version is unknown, and taken as
	// 0.
	if u.err != nil {
		if c.Do != access.Reset {
			return nil, u.err
		}
		before = access.Lost(0, isGuarded(u.db))
	}

	c.Now = time.Now()
	p, err := before.Apply(c)
	if err != nil || p.Version() == 0 { // a node that has never had users stores no policy
		return p, err
	}

	// A change without effect is stored too, because an earlier one may have ended in doubt. The
	// application ID is reset before a disabled policy is stored; see Users.
	if !p.Enabled() {
		if err := setGuarded(u.db, false); err != nil {
			return nil, err
		}
	}

	var b lsm.Batch
	b.Put(replica.UsersKey, p.Encode())
	b.AllowWhenFull()
	if err := u.db.Apply(&b, lsm.Sync); err != nil {
		return nil, errors.Join(markInDoubt(err), setGuarded(u.db, before.Enabled()))
	}

	u.policy = p
	u.err = nil
	u.guard.SetPolicy(p)
	if err := setGuarded(u.db, p.Enabled()); err != nil {
		return nil, fmt.Errorf("%w: authentication is enabled, but older versions could still "+
			"open the data directory; repeat the change: %v", lsm.ErrInDoubt, err)
	}
	return p, nil
}
