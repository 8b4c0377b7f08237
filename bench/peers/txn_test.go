package main

import (
	"strings"
	"testing"
)

// lossyTransactor acknowledges transactions without running them.
type lossyTransactor struct{}

func (lossyTransactor) Modify(_, _ []byte, _ func([]byte) ([]byte, error)) error { return nil }

func TestLostUpdateFailsTheRow(t *testing.T) {
	c := tiny(t, "kvd")
	c.Rows = selection{rowTxnOne}
	s, err := newSession(c)
	if err != nil {
		t.Fatal(err)
	}
	s.emit = func(r record) { t.Errorf("reported %+v", r) }
	err = s.stageTransactions(func(dir string, o settings) (store, error) {
		opened, err := openKVD(dir, o)
		return struct {
			store
			lossyTransactor
		}{store: opened}, err
	})
	if err == nil || !strings.Contains(err.Error(), "the keys show 0") {
		t.Errorf("got %v", err)
	}
}
