package netquic

import (
	"context"
	"time"
)

// CheckServer installs a check that every connection must pass before it carries a request,
// including connections that are already open. The client reconnects automatically, and the process
// at the address may then be a different one with an equally valid certificate.
//
// The check receives a function with which it sends its requests on the connection being checked.
// If the check fails, the request that needed the connection fails without being executed. The
// check runs again before each request, until it succeeds with the result final set to true.
func (c *Client) CheckServer(
	check func(call func(req []byte) ([]byte, error)) (final bool, err error)) {
	c.check.Store((*serverCheck)(&check))
}

type serverCheck func(call func(req []byte) ([]byte, error)) (final bool, err error)

// verify runs the client's check on a session that has not passed it yet. Concurrent calls share
// one run. retry says that the session was closing and another one is needed.
func (s *session) verify(ctx context.Context, deadline time.Time, needsTimer bool,
	persist persistence) (retry bool, err error) {
	check := s.client.check.Load()
	if check == nil || s.verified.Load() {
		return false, nil
	}
	return s.runCheck(ctx, deadline, needsTimer, persist, *check)
}

// runCheck runs the check, unless a concurrent call has passed it meanwhile. It is separate from
// verify because retry escapes to the heap, which would cost every request an allocation.
func (s *session) runCheck(ctx context.Context, deadline time.Time, needsTimer bool,
	persist persistence, check serverCheck) (retry bool, err error) {
	timer := time.NewTimer(time.Until(deadline))
	silences := s.detector.silences.Load()
	defer timer.Stop()

	select {
	case s.verifying <- struct{}{}:
		defer func() { <-s.verifying }()
	case <-ctx.Done():
		return false, ctx.Err()
	case <-timer.C:
		return false, ErrTimeout
	}

	if s.verified.Load() {
		return false, nil
	}

	// If the server stopped responding (see silence.go) while this call waited for the check of
	// another call, this call fails too. The waiting calls would otherwise each run a check of
	// their own, one after the other.
	if persist == untilSilent && s.detector.silences.Load() != silences {
		return false, errSilent
	}

	final, err := check(func(req []byte) (resp []byte, err error) {
		resp, retry, err = s.nextStream().call(ctx, deadline, needsTimer, req, nil, persist)
		if e, ok := err.(*CallError); ok {
			err = e.Err // the check may be in doubt, but the caller's request was not sent
		}
		return resp, err
	})
	s.verified.Store(final && err == nil)
	return retry, err
}
