package commands

import (
	"errors"
	"testing"

	"kvd/replication/ring"
)

func TestDecommissionRepeatsAnOutdatedPlan(t *testing.T) {
	topology := &ring.Topology{Replicas: 1, Members: []ring.Member{{ID: "n1", Weight: 1}}}
	_, outdated := topology.With(ring.Change{Do: ring.Remove, Node: "n1", Basis: 1})
	other := errors.New("timeout")
	for _, last := range []error{nil, other} {
		results := []error{outdated, outdated, last}
		err := withCurrentPlan(func() (err error) {
			err, results = results[0], results[1:]
			return err
		})
		if err != last || len(results) > 0 {
			t.Errorf("got %v with %d attempts left, want %v", err, len(results), last)
		}
	}
	if err := withCurrentPlan(func() error { return outdated }); err != outdated {
		t.Errorf("got %v from a cluster that keeps changing", err)
	}
}
