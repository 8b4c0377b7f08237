package node

import (
	"context"
	"errors"
	"fmt"
	"time"

	"kvd/lsm"
	"kvd/replication/access"
	"kvd/replication/internal/standalone"
	"kvd/replication/wire"
)

// UsersStore holds the user policy of a standalone node or a cluster member.
type UsersStore interface {
	// Policy returns the current policy, or an error if the node does not have it.
	Policy() (*access.Policy, error)
	// Change returns an error that matches wire.ErrInDoubt if the change may have been made.
	Change(ctx context.Context, c access.Change) (wire.UsersResponse, error)
}

// Guard returns the guard that holds the node's users. See [Options].
func (n *Node) Guard() *access.Guard { return n.options.Guard }

// serveUsers serves a KindUsers request. The caller's rights have been checked.
func (n *Node) serveUsers(ctx context.Context, req, dst []byte) []byte {
	r, err := wire.DecodeUsersRequest(req)
	if err != nil {
		n.Counters.Malformed.Add(1)
		return wire.AppendError(dst, err)
	}
	if n.draining.Load() {
		n.Counters.Refused.Add(1)
		return wire.AppendError(dst, wire.ErrDraining)
	}

	start := time.Now()
	var resp wire.UsersResponse
	switch {
	case r.Change != nil:
		resp, err = n.users.Change(ctx, *r.Change)
	case r.NeedsAdmin():
		resp, err = n.listUsers(&r)
	default:
		// The caller asks who it is, which needs no administrator.
		p := n.Guard().Policy()
		caller := access.FromContext(ctx)
		resp = wire.UsersResponse{Enabled: p.Enabled(), Version: p.Version(),
			Caller: new(caller.Identity())}
		if caller.AllowAdmin() == nil {
			resp.Count = p.Len()
			resp.Admins = p.Admins()
		}
	}

	n.Counters.Ops[wire.KindUsers].Record(time.Since(start), err == nil)
	if err != nil {
		return wire.AppendUsersError(dst, err)
	}
	return resp.AppendTo(dst)
}

// A page of users ends after usersPerPage users or grantsPerPage grants. With the longest prefixes,
// it takes less than half of a message.
const (
	usersPerPage  = 1000
	grantsPerPage = 4000
)

func (n *Node) listUsers(r *wire.UsersRequest) (wire.UsersResponse, error) {
	p, err := n.users.Policy()
	resp := wire.NewUsersResponse(p)
	if !r.List {
		if u, ok := p.User(r.Name); ok {
			resp.Users = []access.User{u}
		}
		return resp, err
	}

	resp.Users = p.Users(r.After, usersPerPage+1)
	grants := 0
	for i, u := range resp.Users {
		if i == usersPerPage || grants >= grantsPerPage {
			resp.Next = resp.Users[i-1].Name
			resp.Users = resp.Users[:i]
			break
		}
		grants += len(u.Grants)
	}
	return resp, err
}

// standaloneUsers is the UsersStore of a standalone node.
type standaloneUsers struct{ users *standalone.Users }

func (s standaloneUsers) Policy() (*access.Policy, error) { return s.users.Policy() }

func (s standaloneUsers) Change(_ context.Context, c access.Change) (wire.UsersResponse, error) {
	p, err := s.users.Change(c)
	// Only wire.ErrInDoubt is wrapped, so that the cause cannot give the response another status.
	if errors.Is(err, lsm.ErrInDoubt) {
		err = fmt.Errorf("%w: %v", wire.ErrInDoubt, err)
	}

	resp := wire.NewUsersResponse(p)
	for began := time.Now(); err == nil && s.users.Guard().HasEarlierWrites(); {
		if time.Since(began) > maxDrainTime {
			resp.Pending = []string{"the node"}
			break
		}
		time.Sleep(time.Millisecond)
	}
	return resp, err
}

// maxDrainTime is how long a change of users waits for the writes that were allowed before it.
const maxDrainTime = 5 * time.Second
