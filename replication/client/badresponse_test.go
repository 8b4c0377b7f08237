package client_test

import (
	"context"
	"errors"
	"testing"

	"kvd/cmd/kvprove/testnode"
	"kvd/lsm"
	"kvd/replication/client"
	"kvd/replication/wire"
)

// A response that the client cannot decode does not mean that the write failed.
func TestWriteWithUnknownResponseIsInDoubt(t *testing.T) {
	c := client.NewClient(repeating{[]byte{99, 1, 'x'}}, testnode.ErrLost)
	err := c.Put(context.Background(), []byte("k"), []byte("v"), lsm.Sync)
	if !errors.Is(err, wire.ErrInDoubt) {
		t.Errorf("%v, want it in doubt", err)
	}
}

// repeating responds to every request with the same bytes: a node that lies.
type repeating struct{ response []byte }

func (r repeating) Call(_ context.Context, _, dst []byte) ([]byte, error) {
	return append(dst, r.response...), nil
}
func (r repeating) Close() error { return nil }

func TestScanOfALyingNodeEnds(t *testing.T) {
	page := func(next string, keys ...string) []byte {
		out := []byte{byte(wire.StatusOK)}
		for _, k := range keys {
			out = wire.AppendEntry(out, []byte(k), nil, false)
		}
		return wire.AppendPageEnd(out, []byte(next))
	}
	for name, response := range map[string][]byte{
		"a page that leads to itself": page("a", "a"),
		"an empty page with a next":   page("b"),
		"nothing":                     {},
		"half a page":                 page("", "a", "b")[:4],
	} {
		c := client.NewClient(repeating{response}, nil)
		err := c.Scan(t.Context(), []byte("a"), nil, 0, func(_, _ []byte) error { return nil })
		if _, ok := errors.AsType[*wire.MessageError](err); !ok {
			t.Errorf("%s: %v, want a *MessageError", name, err)
		}
	}
}
