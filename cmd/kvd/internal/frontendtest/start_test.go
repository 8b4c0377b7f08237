package frontendtest

import (
	"context"

	"kvd/cmd/kvd/internal/frontend"
	"kvd/replication/localtxn"
	"kvd/replication/wire"
)

// Start counts as a call of Get or Put for each request. The requests without a fault stay one batch.
func (s *faultyStore) Start(requests []*frontend.Request) {
	var healthy []*frontend.Request
	for _, r := range requests {
		c := storeCall{"Get", string(r.Op.Key), false}
		if r.Op.Kind == wire.KindWrite {
			c = storeCall{"Put", string(r.Op.Key), true}
		}
		if f := s.inject(c); f != nil {
			go s.startWithFault(r, c, f)
		} else {
			healthy = append(healthy, r)
		}
	}
	if len(healthy) > 0 {
		s.Store.Start(healthy)
	}
}

func (s *faultyStore) startWithFault(r *frontend.Request, c storeCall, f *fault) {
	ctx, cancel := context.WithDeadline(context.Background(), r.Deadline)
	defer cancel()
	chosen := &faultyStore{Store: s.Store, inject: func(storeCall) *fault { return f }}
	r.Done(run(ctx, chosen, c, func(*fault) (held localtxn.Held, _ error) {
		result := make(chan error, 1)
		s.Store.Start([]*frontend.Request{{Op: r.Op, Deadline: r.Deadline, Lease: r.Lease,
			Done: func(h localtxn.Held, err error) {
				held = h
				result <- err
			}}})
		err := <-result
		return held, err
	}))
}
